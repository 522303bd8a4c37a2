package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// Objects of a tenant, and how many a page of a list has.
	tenantObjects, tenantPage = 50, 20
	// Rounds of a tenant: each reads an object and changes it.
	tenantRounds = 100
)

// A small Kubernetes cluster, as its etcd sees it: the requests are those that an API server sends, in about its
// proportions, and it has a group of its own.
type tenant struct {
	client *clientv3.Client
	// Revisions of the objects, 0 where there is none, and those of all changes.
	objects [tenantObjects]int64
	changes []int64
	took    []time.Duration
}

// tenants plays many API servers at once, on groups with ids from `first` on.
func tenants(ctx context.Context, endpoints []string, first, count uint) (failures []string) {
	all := make([]tenant, count)
	began := time.Now()
	var group sync.WaitGroup
	var lock sync.Mutex
	for at := range all {
		all[at].client = connect(endpoints, first+uint(at))
		group.Go(func() {
			if err := all[at].play(ctx); err != nil {
				lock.Lock()
				defer lock.Unlock()
				failures = append(failures, fmt.Sprintf("group %d: %v", first+uint(at), err))
			}
		})
	}
	group.Wait()
	if len(failures) > 0 {
		return failures
	}
	passed, took := time.Since(began), []time.Duration{}
	for _, tenant := range all {
		took = append(took, tenant.took...)
	}
	slices.Sort(took)
	fmt.Printf("%d API servers, each with a group of its own: %.0f requests/s, median %v, 99 %% within %v\n", count,
		float64(len(took))/passed.Seconds(), took[len(took)/2].Round(time.Microsecond), took[len(took)*99/100].Round(time.Millisecond))
	return failures
}

func (t *tenant) play(ctx context.Context) error {
	start, err := t.client.Delete(ctx, "/registry/", clientv3.WithPrefix())
	if err != nil {
		return err
	}
	var heard []int64
	ended := make(chan error, 1)
	watching := t.client.Watch(clientv3.WithRequireLeader(ctx), "/registry/things/", clientv3.WithPrefix(),
		clientv3.WithRev(start.Header.Revision+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
	go func() { ended <- hear(watching, &heard) }()
	for round := range tenantRounds {
		if err := t.change(ctx, round%tenantObjects, round); err != nil {
			return err
		}
		if round%tenantObjects == tenantObjects-1 {
			if err := t.list(ctx); err != nil {
				return err
			}
		}
	}
	last, err := t.client.Put(ctx, "/registry/things/last", "")
	if err != nil {
		return err
	}
	t.changes = append(t.changes, last.Header.Revision)
	if err := <-ended; err != nil {
		return err
	}
	if !slices.Equal(heard, t.changes) {
		return fmt.Errorf("%d changes, and a watch tells of %d", len(t.changes), len(heard))
	}
	_, err = t.client.Compact(ctx, last.Header.Revision)
	return err
}

func thing(at int) string { return fmt.Sprintf("/registry/things/%02d", at) }

// timed notes how long a request takes.
func (t *tenant) timed(ask func() error) error {
	began := time.Now()
	err := ask()
	t.took = append(t.took, time.Since(began))
	return err
}

// change reads an object and replaces it if nobody else has; each fifth time it deletes it.
func (t *tenant) change(ctx context.Context, at, round int) error {
	key, revision := thing(at), t.objects[at]
	err := t.timed(func() error {
		found, err := t.client.Get(ctx, key, clientv3.WithLimit(1))
		if err != nil {
			return err
		}
		seen := int64(0)
		for _, kv := range found.Kvs {
			seen = kv.ModRevision
		}
		if seen != revision {
			return fmt.Errorf("%s is of revision %d, and was written at %d", key, seen, revision)
		}
		return nil
	})
	if err != nil {
		return err
	}
	change := clientv3.OpPut(key, strings.Repeat(fmt.Sprint(round), 200))
	if revision != 0 && round%5 == 0 {
		change = clientv3.OpDelete(key)
	}
	return t.timed(func() error {
		is := clientv3.Compare(clientv3.ModRevision(key), "=", revision)
		done, err := t.client.Txn(ctx).If(is).Then(change).Else(clientv3.OpGet(key)).Commit()
		if err != nil {
			return err
		}
		if !done.Succeeded {
			return fmt.Errorf("%s has changed since %d, by nobody", key, revision)
		}
		t.objects[at] = done.Header.Revision
		if change.IsDelete() {
			t.objects[at] = 0
		}
		t.changes = append(t.changes, done.Header.Revision)
		return nil
	})
}

// list reads all objects in pages of one revision.
func (t *tenant) list(ctx context.Context) error {
	from, revision, count := "/registry/things/", int64(0), 0
	for {
		var page *clientv3.GetResponse
		err := t.timed(func() (err error) {
			page, err = t.client.Get(ctx, from, clientv3.WithRange(clientv3.GetPrefixRangeEnd("/registry/things/")),
				clientv3.WithLimit(tenantPage), clientv3.WithRev(revision))
			return err
		})
		if err != nil {
			return err
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		count += len(page.Kvs)
		if !page.More {
			break
		}
		from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	for _, revision := range t.objects {
		if revision != 0 {
			count--
		}
	}
	if count != 0 {
		return fmt.Errorf("a list has %d objects too many", count)
	}
	return nil
}

// hear notes the revisions of which a watch tells, up to that of the last object.
func hear(watching clientv3.WatchChan, heard *[]int64) error {
	for answer := range watching {
		if err := answer.Err(); err != nil {
			return err
		}
		for _, event := range answer.Events {
			*heard = append(*heard, event.Kv.ModRevision)
			if string(event.Kv.Key) == "/registry/things/last" {
				return nil
			}
		}
	}
	return fmt.Errorf("a watch ended after %d changes", len(*heard))
}
