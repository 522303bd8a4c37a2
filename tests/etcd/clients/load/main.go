// A checked load from etcd's client. Each connection writes new keys, watches them, and keeps a lease.
//
//	load ENDPOINTS CREDENTIALS-DIRECTORY
//
// The program prints "started" when all connections work, and runs until its standard input ends. It fails if an acknowledged
// write is lost, if the events differ from the stored keys, or if a lease has ended. Failed writes and pauses are only reported.
package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	connections  = 6
	interval     = 200 * time.Millisecond
	callTimeout  = 5 * time.Second
	leaseSeconds = 120
	// This only ends a check that hangs.
	patience = 3 * time.Minute
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// retry repeats a call until it succeeds.
func retry[T any](call func(context.Context) (T, error)) T {
	for began := time.Now(); ; time.Sleep(interval) {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		value, err := call(ctx)
		cancel()
		if err == nil || time.Since(began) > patience {
			return must(value, err)
		}
	}
}

type writer struct {
	client *clientv3.Client
	prefix string
	lease  clientv3.LeaseID
	// The client buffers the events until the check reads them.
	events clientv3.WatchChan
	// The revision of each acknowledged key.
	written      map[string]int64
	failed       int
	longestPause time.Duration
}

func connect(endpoints, credentials string) *writer {
	security := &tls.Config{
		RootCAs:      x509.NewCertPool(),
		Certificates: []tls.Certificate{must(tls.LoadX509KeyPair(credentials+"/client.crt", credentials+"/client.key"))},
	}
	security.RootCAs.AppendCertsFromPEM(must(os.ReadFile(credentials + "/ca.crt")))
	client := must(clientv3.New(clientv3.Config{
		Endpoints: strings.Split(endpoints, ","),
		TLS:       security,
		Logger:    zap.NewNop(),
		// These times are those of kube-apiserver.
		DialTimeout:          20 * time.Second,
		DialKeepAliveTime:    30 * time.Second,
		DialKeepAliveTimeout: 10 * time.Second,
	}))
	lease := retry(func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return client.Grant(ctx, leaseSeconds)
	})
	must(client.KeepAlive(context.Background(), lease.ID))
	prefix := "load/" + rand.Text() + "/"
	events := client.Watch(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithRev(lease.Revision+1))
	return &writer{client: client, prefix: prefix, lease: lease.ID, events: events, written: map[string]int64{}}
}

// write returns after one acknowledged put. Each attempt has a new key, because a failed put may have taken effect.
func (w *writer) write() {
	began := time.Now()
	retry(func(ctx context.Context) (*clientv3.PutResponse, error) {
		key := fmt.Sprint(w.prefix, len(w.written)+w.failed)
		response, err := w.client.Put(ctx, key, "value")
		if err != nil {
			w.failed++
		} else {
			w.written[key] = response.Header.Revision
		}
		return response, err
	})
	w.longestPause = max(w.longestPause, time.Since(began))
}

// awaitEvents returns at least this many events.
func (w *writer) awaitEvents(count int) (events []*clientv3.Event) {
	for len(events) < count {
		select {
		case response, isOpen := <-w.events:
			if !isOpen || response.Err() != nil {
				log.Fatalf("the watch of %s has ended: %v", w.prefix, response.Err())
			}
			events = append(events, response.Events...)
		case <-time.After(patience):
			log.Fatalf("the watch of %s has %d of %d events", w.prefix, len(events), count)
		}
	}
	return events
}

func (w *writer) check() {
	stored := retry(func(ctx context.Context) (*clientv3.GetResponse, error) {
		return w.client.Get(ctx, w.prefix, clientv3.WithPrefix(), clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortAscend))
	}).Kvs
	events, revisions := w.awaitEvents(len(stored)), map[string]int64{}
	for at, pair := range stored {
		if seen := events[at].Kv; string(seen.Key) != string(pair.Key) || seen.ModRevision != pair.ModRevision {
			log.Fatalf("the watch has %v in place of %v", seen, pair)
		}
		revisions[string(pair.Key)] = pair.ModRevision
	}
	for key, revision := range w.written {
		if revisions[key] != revision {
			log.Fatalf("the write of %s at revision %d is lost", key, revision)
		}
	}
	retry(func(ctx context.Context) (*clientv3.LeaseKeepAliveResponse, error) {
		return w.client.KeepAliveOnce(ctx, w.lease)
	})
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: load ENDPOINTS CREDENTIALS-DIRECTORY")
	}
	running, stop := context.WithCancel(context.Background())
	var writers []*writer
	var finished sync.WaitGroup
	for range connections {
		w := connect(os.Args[1], os.Args[2])
		w.write()
		writers = append(writers, w)
		finished.Go(func() {
			for running.Err() == nil {
				time.Sleep(interval)
				w.write()
			}
			w.check()
		})
	}
	fmt.Println("started")
	must(io.Copy(io.Discard, os.Stdin))
	stop()
	finished.Wait()
	written, failed, longestPause := 0, 0, time.Duration(0)
	for _, w := range writers {
		written += len(w.written)
		failed += w.failed
		longestPause = max(longestPause, w.longestPause)
	}
	fmt.Printf("%d writes, %d failed, longest pause %.1f s\n", written, failed, longestPause.Seconds())
}
