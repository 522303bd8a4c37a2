// Package logger declares the library's logging interface for `go vet`.
package logger

type LogLevel int

type ILogger interface {
	SetLevel(LogLevel)
	Debugf(string, ...any)
	Infof(string, ...any)
	Warningf(string, ...any)
	Errorf(string, ...any)
	Panicf(string, ...any)
}

func SetLoggerFactory(func(string) ILogger) {}
