package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// Increments before a node is killed, and after it.
const increments = 100

// lasting counts under a lock, in a transaction, and by a watch. After some time it prints a line; whoever started it
// then kills a node and answers with a line. Nothing may be lost, done twice or told twice.
func lasting(ctx context.Context, client *clientv3.Client) error {
	const counter = "counter"
	begun, err := client.Put(ctx, counter, "0")
	if err != nil {
		return err
	}
	var done, unknown atomic.Int64
	var enough atomic.Bool
	go func() {
		waitFor(&done, increments)
		fmt.Println("a node may go now")
		bufio.NewReader(os.Stdin).ReadString('\n')
		waitFor(&done, done.Load()+increments)
		enough.Store(true)
	}()
	watched := make(chan error, 1)
	go func() { watched <- watchCounter(ctx, client, counter, begun.Header.Revision+1) }()
	err = inParallel(client, 4, func(at int, session *concurrency.Session) error {
		lock := concurrency.NewMutex(session, "lasting")
		for !enough.Load() && ctx.Err() == nil {
			if err := again(ctx, lock.Lock); err != nil {
				return fmt.Errorf("lock: %w", err)
			}
			if err := increment(ctx, client, lock, counter); err != nil {
				unknown.Add(1)
			} else {
				done.Add(1)
			}
			if err := again(ctx, lock.Unlock); err != nil {
				return fmt.Errorf("unlock: %w", err)
			}
		}
		return ctx.Err()
	})
	if err != nil {
		return err
	}
	found, err := client.Get(ctx, counter)
	if err != nil {
		return err
	}
	count, _ := strconv.ParseInt(string(found.Kvs[0].Value), 10, 64)
	if count < done.Load() || count > done.Load()+unknown.Load() {
		return fmt.Errorf("the counter is at %d after %d increments and %d of unknown outcome", count, done.Load(), unknown.Load())
	}
	if _, err := client.Put(ctx, counter, "end"); err != nil {
		return err
	}
	fmt.Printf("%d increments, %d of unknown outcome\n", done.Load(), unknown.Load())
	return <-watched
}

// again repeats what does no harm when it is done twice: the client does not repeat writes by itself.
func again(ctx context.Context, do func(context.Context) error) error {
	for {
		err := do(ctx)
		if err == nil || err == concurrency.ErrSessionExpired || ctx.Err() != nil {
			return err
		}
		time.Sleep(time.Millisecond)
	}
}

func waitFor(count *atomic.Int64, wanted int64) {
	for count.Load() < wanted {
		time.Sleep(time.Millisecond)
	}
}

// increment reads and writes apart: the lock alone keeps others out.
func increment(ctx context.Context, client *clientv3.Client, lock *concurrency.Mutex, counter string) error {
	found, err := client.Get(ctx, counter)
	if err != nil {
		return err
	}
	count, _ := strconv.Atoi(string(found.Kvs[0].Value))
	put := clientv3.OpPut(counter, strconv.Itoa(count+1))
	answer, err := client.Txn(ctx).If(lock.IsOwner()).Then(put).Commit()
	if err == nil && !answer.Succeeded {
		err = errors.New("the lock is lost")
	}
	return err
}

// watchCounter sees each number once, in order.
func watchCounter(ctx context.Context, client *clientv3.Client, counter string, from int64) error {
	next := 1
	for answer := range client.Watch(clientv3.WithRequireLeader(ctx), counter, clientv3.WithRev(from)) {
		if err := answer.Err(); err != nil {
			return fmt.Errorf("watch: %w", err)
		}
		for _, event := range answer.Events {
			value := string(event.Kv.Value)
			if value == "end" {
				return nil
			}
			if value != strconv.Itoa(next) {
				return fmt.Errorf("the watch tells of %s instead of %d", value, next)
			}
			next++
		}
	}
	return errors.New("the watch ended")
}
