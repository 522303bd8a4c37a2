package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	recipe "go.etcd.io/etcd/client/v3/experimental/recipes"
)

// What people build from the client. Each says what it found wrong.
var recipes = map[string]func(context.Context, *clientv3.Client) error{
	"a lease ends with its owner's silence": expiry,
	"a session outlives its time":           longSession,
	"a lock has one holder":                 mutex,
	"candidates are elected in turns":       election,
	"transactions in memory keep a sum":     transfers,
	"a queue gives each item once":          queue,
	"a watch begins anew after compaction":  compactedWatch,
	"members are where the client goes on":  synced,
}

func expiry(ctx context.Context, client *clientv3.Client) error {
	const seconds = 2
	began := time.Now()
	lease, err := client.Grant(ctx, seconds)
	if err != nil {
		return err
	}
	put, err := client.Put(ctx, "silent", "", clientv3.WithLease(lease.ID))
	if err != nil {
		return err
	}
	for answer := range client.Watch(ctx, "silent", clientv3.WithRev(put.Header.Revision+1)) {
		if err := answer.Err(); err != nil {
			return err
		}
		if passed := time.Since(began); passed < seconds*time.Second || passed > 4*seconds*time.Second {
			return fmt.Errorf("its key went after %v", passed)
		}
		left, err := client.TimeToLive(ctx, lease.ID)
		if err == nil && left.TTL != -1 {
			err = fmt.Errorf("it is there without its key: %v", left)
		}
		return err
	}
	return errors.New("the watch ended")
}

func longSession(ctx context.Context, client *clientv3.Client) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(2))
	if err != nil {
		return err
	}
	select {
	case <-session.Done():
		return errors.New("it is over")
	case <-time.After(5 * time.Second):
	}
	return session.Close()
}

// inParallel gives each of `count` functions a session of its own.
func inParallel(client *clientv3.Client, count int, do func(int, *concurrency.Session) error) error {
	failures := make([]error, count)
	var group sync.WaitGroup
	for at := range count {
		group.Go(func() {
			session, err := concurrency.NewSession(client)
			if err == nil {
				err = errors.Join(do(at, session), session.Close())
			}
			failures[at] = err
		})
	}
	group.Wait()
	return errors.Join(failures...)
}

func mutex(ctx context.Context, client *clientv3.Client) error {
	var holder sync.Mutex
	return inParallel(client, 5, func(_ int, session *concurrency.Session) error {
		lock := concurrency.NewMutex(session, "lock")
		for range 4 {
			if err := lock.Lock(ctx); err != nil {
				return err
			}
			if !holder.TryLock() {
				return errors.New("two hold it")
			}
			// Who asks without waiting is told that it is taken.
			other, err := concurrency.NewSession(client)
			if err != nil {
				return err
			}
			if err := concurrency.NewMutex(other, "lock").TryLock(ctx); err != concurrency.ErrLocked {
				return fmt.Errorf("it is held, and another one is told: %v", err)
			}
			if err := other.Close(); err != nil {
				return err
			}
			holder.Unlock()
			if err := lock.Unlock(ctx); err != nil {
				return err
			}
		}
		return nil
	})
}

func election(ctx context.Context, client *clientv3.Client) error {
	const candidates = 3
	observed := make(chan string, 2*candidates)
	watching, stop := context.WithCancel(ctx)
	defer stop()
	observer, err := concurrency.NewSession(client)
	if err != nil {
		return err
	}
	defer observer.Close()
	go func() {
		for answer := range concurrency.NewElection(observer, "election").Observe(watching) {
			observed <- string(answer.Kvs[0].Value)
		}
	}()
	err = inParallel(client, candidates, func(at int, session *concurrency.Session) error {
		name := strconv.Itoa(at)
		election := concurrency.NewElection(session, "election")
		if err := election.Campaign(ctx, name); err != nil {
			return err
		}
		leader, err := election.Leader(ctx)
		if err != nil {
			return err
		}
		if told := string(leader.Kvs[0].Value); told != name {
			return fmt.Errorf("%s is elected, and told that %s is", name, told)
		}
		for {
			select {
			case seen := <-observed:
				if seen == name {
					return election.Resign(ctx)
				}
			case <-ctx.Done():
				return fmt.Errorf("nobody sees that %s is elected", name)
			}
		}
	})
	if err != nil {
		return err
	}
	_, err = concurrency.NewElection(observer, "election").Leader(ctx)
	if err != concurrency.ErrElectionNoLeader {
		return fmt.Errorf("all have resigned: %v", err)
	}
	return nil
}

func transfers(ctx context.Context, client *clientv3.Client) error {
	accounts := []string{"account0", "account1", "account2"}
	const sum = 300
	for _, account := range accounts {
		if _, err := client.Put(ctx, account, "100"); err != nil {
			return err
		}
	}
	err := inParallel(client, 4, func(at int, _ *concurrency.Session) error {
		for round := range 10 {
			from, to := accounts[(at+round)%3], accounts[(at+round+1)%3]
			_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
				had, _ := strconv.Atoi(stm.Get(from))
				has, _ := strconv.Atoi(stm.Get(to))
				stm.Put(from, strconv.Itoa(had-round))
				stm.Put(to, strconv.Itoa(has+round))
				return nil
			}, concurrency.WithAbortContext(ctx))
			if err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	found, err := client.Get(ctx, "account", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	total := 0
	for _, kv := range found.Kvs {
		amount, _ := strconv.Atoi(string(kv.Value))
		total += amount
	}
	if total != sum {
		return fmt.Errorf("%d instead of %d: %v", total, sum, found.Kvs)
	}
	return nil
}

func queue(_ context.Context, client *clientv3.Client) error {
	const items = 20
	var taken []string
	var lock sync.Mutex
	err := inParallel(client, 4, func(at int, _ *concurrency.Session) error {
		queue := recipe.NewQueue(client, "queue")
		for item := range items / 2 {
			if at%2 == 0 {
				if err := queue.Enqueue(fmt.Sprintf("%d-%d", at, item)); err != nil {
					return err
				}
				continue
			}
			item, err := queue.Dequeue()
			if err != nil {
				return err
			}
			lock.Lock()
			taken = append(taken, item)
			lock.Unlock()
		}
		return nil
	})
	slices.Sort(taken)
	if err == nil && len(slices.Compact(taken)) != items {
		err = fmt.Errorf("%q", taken)
	}
	return err
}

// synced lets the client replace its endpoints by those that the members tell, which some do all the time.
func synced(ctx context.Context, client *clientv3.Client) error {
	endpoints := client.Endpoints()
	defer client.SetEndpoints(endpoints...)
	put, err := client.Put(ctx, "synced", "")
	if err != nil {
		return err
	}
	if err := client.Sync(ctx); err != nil {
		return err
	}
	found, err := client.Get(ctx, "synced")
	if err == nil && (found.Count != 1 || found.Kvs[0].ModRevision != put.Header.Revision) {
		err = fmt.Errorf("%q is another group than %q", client.Endpoints(), endpoints)
	}
	return err
}

func compactedWatch(ctx context.Context, client *clientv3.Client) error {
	first, err := client.Put(ctx, "watched", "1")
	if err != nil {
		return err
	}
	last, err := client.Put(ctx, "watched", "2")
	if err != nil {
		return err
	}
	if _, err := client.Compact(ctx, last.Header.Revision); err != nil {
		return err
	}
	from := first.Header.Revision
	for {
		answer, ok := <-client.Watch(ctx, "watched", clientv3.WithRev(from))
		if !ok {
			return errors.New("the watch ended without a word")
		}
		if answer.CompactRevision == 0 {
			if string(answer.Events[0].Kv.Value) != "1" {
				return nil
			}
			continue // by a member that has not heard of the compaction yet
		}
		if answer.Err() != rpctypes.ErrCompacted || answer.CompactRevision <= from {
			return fmt.Errorf("watching from %d: %v, %d", from, answer.Err(), answer.CompactRevision)
		}
		from = answer.CompactRevision
	}
}
