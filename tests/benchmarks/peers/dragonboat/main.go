// Command dragonboat-bench measures the rate of proposals in dragonboat v4.
// Three hosts run in one process, talk TCP over loopback, and sync their logs.
//
// Usage: dragonboat-bench replicate --dir DIR [flags]
//
// It prints one JSON object. A failure prints a message on stderr, and gives exit status 1.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/lni/dragonboat/v4/logger"
)

// childEnv is set in the process that measures.
const childEnv = "DRAGONBOAT_BENCH_CHILD"

type options struct {
	groups, payload, inflight, chunk int
	seconds, warmup, limit           float64
	dir, soft                        string
	logdbShards, execShards          uint64
	rttMS, heartbeatMS, electionMS   uint64
	gogc, gomaxprocs                 int
}

func parse(args []string) (*options, error) {
	if len(args) == 0 || args[0] != "replicate" {
		return nil, errors.New("usage: dragonboat-bench replicate --dir DIR [flags]; replicate -h lists the flags")
	}
	o := &options{}
	f := flag.NewFlagSet("dragonboat-bench replicate", flag.ExitOnError)
	f.IntVar(&o.groups, "groups", 48, "number of groups, each with 3 replicas")
	f.IntVar(&o.payload, "payload", 16, "bytes of a proposal")
	f.IntVar(&o.inflight, "inflight", 4096, "proposals in flight over all groups")
	f.IntVar(&o.chunk, "chunk", 64, "most proposals in flight for one client goroutine")
	f.Float64Var(&o.seconds, "seconds", 3, "the measured time")
	f.Float64Var(&o.warmup, "warmup", 2, "the load before that, in seconds")
	f.Float64Var(&o.limit, "limit", 1200, "the longest time of the whole run, in seconds")
	f.StringVar(&o.dir, "dir", "", "a directory on the disk to measure")
	f.Uint64Var(&o.logdbShards, "logdb-shards", 16, "Pebble instances of each host")
	f.Uint64Var(&o.execShards, "exec-shards", 16, "step workers of each host")
	f.Uint64Var(&o.rttMS, "rtt-ms", 100, "the tick")
	f.Uint64Var(&o.heartbeatMS, "heartbeat-ms", 200, "the heartbeat interval")
	f.Uint64Var(&o.electionMS, "election-ms", 2000, "the election timeout, randomised up to twice this")
	f.StringVar(&o.soft, "soft", "", "the library's soft settings, as Name=number,Name=number")
	f.IntVar(&o.gogc, "gogc", 100, "the collector's target, in percent")
	f.IntVar(&o.gomaxprocs, "gomaxprocs", 0, "Go processors; 0 keeps the default")
	if err := f.Parse(args[1:]); err != nil {
		return nil, err
	}
	switch {
	case f.NArg() > 0:
		return nil, fmt.Errorf("unexpected argument %q", f.Arg(0))
	case o.dir == "":
		return nil, errors.New("--dir is required")
	case o.groups < 1 || o.inflight < 1 || o.chunk < 1:
		return nil, errors.New("--groups, --inflight and --chunk must be at least 1")
	case o.payload < 8:
		return nil, errors.New("--payload must be at least 8")
	case o.seconds <= 0 || o.warmup < 0:
		return nil, errors.New("--seconds must be above 0, and --warmup not below it")
	case o.rttMS < 1 || o.heartbeatMS%o.rttMS != 0 || o.electionMS%o.rttMS != 0:
		return nil, errors.New("--heartbeat-ms and --election-ms must be multiples of --rtt-ms")
	case o.logdbShards < 1 || o.execShards < 1 || o.execShards%o.logdbShards != 0:
		return nil, errors.New("--exec-shards must be a multiple of --logdb-shards")
	}
	return o, nil
}

func main() {
	o, err := parse(os.Args[1:])
	if err != nil {
		fail(err)
	}
	run := supervise
	if os.Getenv(childEnv) != "" {
		run = bench
	}
	if err := run(o); err != nil {
		fail(err)
	}
}

func fail(err error) {
	fmt.Fprintln(os.Stderr, "dragonboat-bench:", err)
	os.Exit(1)
}

// supervise runs this program again in a new data directory, and removes the directory afterwards.
// The library reads its soft settings from the working directory before main starts.
func supervise(o *options) error {
	root, err := os.MkdirTemp(o.dir, "dragonboat-bench-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(root)
	if o.soft != "" {
		text, err := settingsJSON(o.soft)
		if err != nil {
			return err
		}
		if err := os.WriteFile(filepath.Join(root, "dragonboat-soft-settings.json"), text, 0o644); err != nil {
			return err
		}
	}
	exe, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.Command(exe, os.Args[1:]...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = root, os.Stdout, os.Stderr
	cmd.Env = append(os.Environ(), childEnv+"=1")
	// The child dies with the thread that starts it.
	runtime.LockOSThread()
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return err
	}
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	go func() {
		<-signals
		_ = cmd.Process.Kill()
	}()
	return cmd.Wait()
}

func settingsJSON(list string) ([]byte, error) {
	settings := map[string]uint64{}
	for _, setting := range strings.Split(list, ",") {
		name, text, _ := strings.Cut(setting, "=")
		value, err := strconv.ParseUint(text, 10, 64)
		if err != nil {
			return nil, fmt.Errorf("setting %q is not Name=number", setting)
		}
		settings[name] = value
	}
	return json.Marshal(settings)
}

func seconds(s float64) time.Duration { return time.Duration(s * float64(time.Second)) }

// bench measures in the working directory.
func bench(o *options) error {
	debug.SetGCPercent(o.gogc)
	runtime.GOMAXPROCS(o.gomaxprocs)
	log.SetOutput(io.Discard)
	logger.SetLoggerFactory(func(string) logger.ILogger { return quietLogger{} })
	time.AfterFunc(seconds(o.limit), func() { fail(fmt.Errorf("the run exceeded its limit of %.0f s", o.limit)) })
	began := time.Now()
	c, err := startCluster(o)
	if err != nil {
		return err
	}
	setup := time.Since(began)
	report, err := measure(c)
	if err != nil {
		return err
	}
	report["setup_s"] = setup.Seconds()
	return json.NewEncoder(os.Stdout).Encode(report)
}

// quietLogger drops the library's log.
type quietLogger struct{}

func (quietLogger) SetLevel(logger.LogLevel)  {}
func (quietLogger) Debugf(string, ...any)     {}
func (quietLogger) Infof(string, ...any)      {}
func (quietLogger) Warningf(string, ...any)   {}
func (quietLogger) Errorf(string, ...any)     {}
func (quietLogger) Panicf(f string, a ...any) { panic(fmt.Sprintf(f, a...)) }
