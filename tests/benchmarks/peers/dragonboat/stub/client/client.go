// Package client declares the library's client session for `go vet`.
package client

type Session struct{}
