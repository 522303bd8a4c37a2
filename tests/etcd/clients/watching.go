package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A key by which it is known that all was told that came before, and the first id of watches of it.
const (
	mark   = "~"
	markID = 1000
)

// A stream of watches, and all that it told.
type watching struct {
	side   *side
	stream pb.Watch_WatchClient
	stop   context.CancelFunc
	// Answers to requests, which come once for each.
	answers chan string
	mutex   sync.Mutex
	told    map[int64][]string
	// The ids that are taken, which those are that a compaction has ended.
	live  map[int64]bool
	marks int64
}

func (s *side) startWatching() *watching {
	ctx, stop := context.WithCancel(context.Background())
	stream, err := s.watch.Watch(ctx)
	check(err)
	w := &watching{
		side:    s,
		stream:  stream,
		stop:    stop,
		answers: make(chan string, 100),
		told:    map[int64][]string{},
		live:    map[int64]bool{},
	}
	go w.listen()
	return w
}

// listen notes events one by one: how many come in an answer is up to the server.
func (w *watching) listen() {
	for {
		answer, err := w.stream.Recv()
		if err != nil {
			w.note(-1, "the stream ends: "+err.Error())
			return
		}
		id := answer.WatchId
		for _, event := range answer.Events {
			w.note(id, event.String())
		}
		if len(answer.Events) > 0 {
			continue
		}
		if !answer.Created && answer.CompactRevision != 0 {
			answer.Header = nil // of the moment when it was noticed
			w.note(id, text(answer))
			continue
		}
		if answer.Created || answer.Canceled {
			w.mutex.Lock()
			w.live[id] = !answer.Canceled
			w.mutex.Unlock()
		}
		w.answers <- text(answer)
	}
}

func (w *watching) note(id int64, line string) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.told[id] = append(w.told[id], line)
}

// ask sends a request, and waits for its answer, if there is to be one.
func (w *watching) ask(request *pb.WatchRequest) string {
	if cancel := request.GetCancelRequest(); cancel != nil {
		w.mutex.Lock()
		isLive := w.live[cancel.WatchId]
		w.mutex.Unlock()
		if !isLive {
			check(w.stream.Send(request))
			return ""
		}
	}
	if err := w.stream.Send(request); err != nil {
		return err.Error()
	}
	select {
	case answer := <-w.answers:
		return answer
	case <-time.After(patience):
		return "no answer"
	}
}

// catchUp returns when all is told that there is to tell.
//
// etcd tells what is new at once, and what was before a watch in rounds: whoever is told of the mark in the second round
// after a watch began has heard all of it.
func (w *watching) catchUp(isBehind bool) {
	if !isBehind {
		id := w.watchMark(0)
		w.side.ask(&pb.PutRequest{Key: []byte(mark)})
		w.waitFor(id)
		return
	}
	put, err := w.side.client.Put(context.Background(), mark, "")
	check(err)
	for range 2 {
		w.waitFor(w.watchMark(put.Header.Revision))
	}
}

func (w *watching) watchMark(from int64) int64 {
	id := markID + w.marks
	w.marks++
	w.ask(watch(&pb.WatchCreateRequest{Key: []byte(mark), StartRevision: from, WatchId: id}))
	return id
}

// waitFor returns when a watch was told something.
func (w *watching) waitFor(id int64) {
	isTold := func() bool {
		w.mutex.Lock()
		defer w.mutex.Unlock()
		return len(w.told[id]) > 0
	}
	for began := time.Now(); !isTold() && time.Since(began) < patience; {
		time.Sleep(time.Millisecond)
	}
}

// events gives what each watch was told so far.
func (w *watching) events() string {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return fmt.Sprint(w.told)
}
