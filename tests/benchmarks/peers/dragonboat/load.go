// A closed loop of proposals at each group's leader, and its report.

package main

import (
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/client"
)

const (
	phaseWarm int32 = iota
	phaseMeasure
	phaseStop
)

const proposalTimeout = 5 * time.Second

type load struct {
	c       *cluster
	phase   atomic.Int32
	drivers []*driver
}

// driver is one client goroutine with its window of proposals in flight.
// The proposals of one group complete in order, so it waits for the oldest.
type driver struct {
	l         *load
	groups    []*group
	sess      []*client.Session
	next      int
	ring      []slot
	head, n   int
	buf       []byte
	total     uint64          // completed in any phase
	latencies []time.Duration // of the measured time
	failures  int             // of the measured time
	_         [64]byte        // keeps drivers on separate cache lines
}

type slot struct {
	rs *dragonboat.RequestState
	at time.Time
	g  *group
}

func measure(c *cluster) (map[string]any, error) {
	l := newLoad(c)
	var wg sync.WaitGroup
	for _, d := range l.drivers {
		wg.Add(1)
		go func() {
			defer wg.Done()
			d.run()
		}()
	}
	go func() {
		for range time.Tick(time.Second) {
			c.leaders()
		}
	}()
	time.Sleep(seconds(c.o.warmup))
	began, before := time.Now(), usage()
	l.phase.Store(phaseMeasure)
	time.Sleep(seconds(c.o.seconds))
	l.phase.Store(phaseStop)
	window, after := time.Since(began), usage()
	wg.Wait()

	var latencies []time.Duration
	failures := 0
	for _, d := range l.drivers {
		latencies = append(latencies, d.latencies...)
		failures += d.failures
	}
	if len(latencies) == 0 {
		return nil, errors.New("no proposal completed in the measured time")
	}
	slices.Sort(latencies)
	quantile := func(q float64) int64 { return latencies[int(q*float64(len(latencies)-1))].Microseconds() }
	count := float64(len(latencies))
	cpu := time.Duration(after.Utime.Nano() + after.Stime.Nano() - before.Utime.Nano() - before.Stime.Nano())
	return map[string]any{
		"system":            "dragonboat",
		"proposals_per_s":   count / window.Seconds(),
		"cpu_s_per_million": 1e6 * cpu.Seconds() / count,
		"cpu_percent":       100 * cpu.Seconds() / window.Seconds(),
		"latency_us":        map[string]int64{"p50": quantile(0.5), "p99": quantile(0.99)},
		"errors":            failures,
		"max_rss_mib":       after.Maxrss / 1024,
		"leaders_by_host":   c.leaders(),
	}, nil
}

func usage() (u syscall.Rusage) {
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		fail(err)
	}
	return u
}

// newLoad spreads the proposals over the groups. With fewer proposals than groups, each walks through a share of the groups.
func newLoad(c *cluster) *load {
	l, inflight := &load{c: c}, c.o.inflight
	if inflight < len(c.groups) {
		for i := 0; i < inflight; i++ {
			var gs []*group
			for j := i; j < len(c.groups); j += inflight {
				gs = append(gs, c.groups[j])
			}
			l.add(gs, 1)
		}
		return l
	}
	for i, g := range c.groups {
		k := inflight / len(c.groups)
		if i < inflight%len(c.groups) {
			k++
		}
		for ; k > 0; k -= c.o.chunk {
			l.add([]*group{g}, min(k, c.o.chunk))
		}
	}
	return l
}

func (l *load) add(gs []*group, window int) {
	d := &driver{l: l, groups: gs, ring: make([]slot, window), buf: make([]byte, l.c.o.payload)}
	for i := range d.buf {
		d.buf[i] = byte(i*131 + 7)
	}
	for _, g := range gs {
		// Goroutines that shared a session would share its lock.
		d.sess = append(d.sess, l.c.nh[0].GetNoOPSession(g.shard))
	}
	l.drivers = append(l.drivers, d)
}

func (d *driver) run() {
	for d.l.phase.Load() != phaseStop {
		if err := d.fill(); d.n > 0 {
			d.collect(min(max(1, len(d.ring)/2), d.n))
		} else if errors.Is(err, dragonboat.ErrSystemBusy) {
			time.Sleep(200 * time.Microsecond)
		} else {
			time.Sleep(5 * time.Millisecond)
		}
	}
}

// fill proposes until the window is full or a proposal is refused.
func (d *driver) fill() error {
	for d.n < len(d.ring) {
		g, session := d.groups[d.next], d.sess[d.next]
		d.next = (d.next + 1) % len(d.groups)
		at := time.Now()
		binary.LittleEndian.PutUint64(d.buf, d.total)
		rs, err := d.l.c.nh[g.leader.Load()].Propose(session, d.buf, proposalTimeout)
		if err != nil {
			d.failed(g)
			return err
		}
		d.ring[(d.head+d.n)%len(d.ring)] = slot{rs: rs, at: at, g: g}
		d.n++
	}
	return nil
}

// collect waits for the oldest `want` proposals, and takes the later ones that are already complete.
func (d *driver) collect(want int) {
	for i := 0; d.n > 0; i++ {
		s := &d.ring[d.head]
		var res dragonboat.RequestResult
		if i < want {
			res = <-s.rs.ResultC()
		} else {
			select {
			case res = <-s.rs.ResultC():
			default:
				return
			}
		}
		d.complete(s, res)
		d.head = (d.head + 1) % len(d.ring)
		d.n--
	}
}

func (d *driver) complete(s *slot, res dragonboat.RequestResult) {
	s.rs.Release()
	if !res.Completed() {
		d.failed(s.g)
		if len(d.ring) == 1 {
			time.Sleep(time.Millisecond)
		}
		return
	}
	d.total++
	if d.l.phase.Load() == phaseMeasure {
		d.latencies = append(d.latencies, time.Since(s.at))
	}
}

func (d *driver) failed(g *group) {
	if d.l.phase.Load() == phaseMeasure {
		d.failures++
	}
	d.l.c.refresh(g)
}
