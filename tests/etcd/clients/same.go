package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Requests before a difference that are printed.
const mostBefore = 12

// An etcd and a group that are asked the same.
type pair struct{ etcd, group *side }

// both does the same on both sides at once.
func both[A, B any](a, b A, do func(A) B) (x, y B) {
	var group sync.WaitGroup
	group.Go(func() { x = do(a) })
	y = do(b)
	group.Wait()
	return x, y
}

// level empties both sides, forgets their history, and gives the revision at which both are then.
func (p pair) level() int64 {
	everything := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	empty := func(s *side) int64 {
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		defer cancel()
		leases, err := s.lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
		check(err)
		for _, lease := range leases.Leases {
			_, err := s.lease.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease.ID})
			check(err)
		}
		deleted, err := s.kv.DeleteRange(ctx, everything)
		check(err)
		return deleted.Header.Revision
	}
	etcd, group := both(p.etcd, p.group, empty)
	level := max(etcd, group) + 2
	p.etcd.advance(level - etcd)
	p.group.advance(level - group)
	both(p.etcd, p.group, func(s *side) string { return s.ask(&pb.CompactionRequest{Revision: level}) })
	return level
}

// advance makes so many revisions, and leaves no key.
func (s *side) advance(revisions int64) {
	key := []byte("x")
	var puts sync.WaitGroup
	slots := make(chan struct{}, 64)
	for range revisions - 1 {
		slots <- struct{}{}
		puts.Go(func() {
			s.ask(&pb.PutRequest{Key: key})
			<-slots
		})
	}
	puts.Wait()
	s.ask(&pb.DeleteRangeRequest{Key: key})
}

// compare asks both sides one request after the other, and tells the first difference of their answers, or nothing.
func (p pair) compare(requests []message) string {
	defer progress(fmt.Sprintf("%d requests", len(requests)), time.Now())
	etcd, group := both(p.etcd, p.group, (*side).startWatching)
	defer etcd.stop()
	defer group.stop()
	isBehind := false // whether a watch may still be told of what was before it
	for at, request := range append(requests, settled{}) {
		var want, got string
		switch request := request.(type) {
		case settled:
			want, got = settle(etcd, group, isBehind)
			isBehind = false
		case *pb.WatchRequest:
			want, got = both(etcd, group, func(w *watching) string { return w.ask(request) })
			isBehind = isBehind || request.GetCreateRequest().GetStartRevision() != 0
		default:
			want, got = both(p.etcd, p.group, func(s *side) string { return s.ask(request) })
		}
		if want != got {
			return tell(requests[:min(at+1, len(requests))], differ(want, got))
		}
	}
	return ""
}

// The request that all watches are told what there is to tell, before one that ends some of them: etcd does not say
// which comes first. It makes one revision.
type settled struct{}

func (settled) String() string { return "" }

// settle gives what the watches were told, the same if it becomes the same.
func settle(etcd, group *watching, isBehind bool) (want, got string) {
	both(etcd, group, func(w *watching) error {
		w.catchUp(isBehind)
		return nil
	})
	for began := time.Now(); time.Since(began) < patience/4; time.Sleep(time.Millisecond) {
		if want, got = etcd.events(), group.events(); want == got {
			break
		}
	}
	return want, got
}

func differ(want, got string) string {
	const most = 200 // of what is the same, before the difference
	same := 0
	for same < min(len(want), len(got)) && want[same] == got[same] {
		same++
	}
	if same > most {
		want, got = "…"+want[same-most:], "…"+got[same-most:]
	}
	return fmt.Sprintf("  etcd:      %s\n  multiraft: %s\n", shorten(want), shorten(got))
}

func tell(requests []message, difference string) string {
	var told strings.Builder
	for _, request := range requests[max(0, len(requests)-mostBefore):] {
		fmt.Fprintf(&told, "%T %s\n", request, shorten(request.String()))
	}
	return told.String() + difference
}

func shorten(text string) string {
	const most = 1000
	if len(text) <= most {
		return text
	}
	return fmt.Sprintf("%s… (%d bytes)", text[:most], len(text))
}
