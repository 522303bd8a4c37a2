// Three hosts, their groups, and the groups' state machine.

package main

import (
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/lni/dragonboat/v4"
	"github.com/lni/dragonboat/v4/config"
	sm "github.com/lni/dragonboat/v4/statemachine"
)

const hosts = 3

// group has replica h+1 on host h.
type group struct {
	shard  uint64
	leader atomic.Int32 // the host that was last seen to lead
}

type cluster struct {
	o      *options
	addrs  [hosts]string
	nh     [hosts]*dragonboat.NodeHost
	groups []*group
}

// startCluster returns once every group has a leader.
func startCluster(o *options) (*cluster, error) {
	c := &cluster{o: o}
	for i := 0; i < o.groups; i++ {
		c.groups = append(c.groups, &group{shard: uint64(i + 1)})
	}
	if err := c.chooseAddresses(); err != nil {
		return nil, err
	}
	if err := each(c.open); err != nil {
		return nil, err
	}
	if err := each(c.startReplicas); err != nil {
		return nil, err
	}
	if err := c.waitLeaders(180 * time.Second); err != nil {
		return nil, err
	}
	c.balance(30 * time.Second)
	return c, nil
}

// each runs f for all hosts at the same time.
func each(f func(h int) error) error {
	var wg sync.WaitGroup
	var errs [hosts]error
	for h := 0; h < hosts; h++ {
		wg.Add(1)
		go func() {
			defer wg.Done()
			errs[h] = f(h)
		}()
	}
	wg.Wait()
	return errors.Join(errs[:]...)
}

func (c *cluster) chooseAddresses() error {
	for h := range c.addrs {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		defer l.Close() // It stays open until the others have their ports.
		c.addrs[h] = l.Addr().String()
	}
	return nil
}

func (c *cluster) open(h int) error {
	dir, err := filepath.Abs(fmt.Sprintf("host%d", h))
	if err != nil {
		return err
	}
	expert := config.GetDefaultExpertConfig()
	expert.LogDB.Shards = c.o.logdbShards
	expert.Engine.ExecShards = c.o.execShards
	c.nh[h], err = dragonboat.NewNodeHost(config.NodeHostConfig{
		NodeHostDir:    dir,
		RTTMillisecond: c.o.rttMS,
		RaftAddress:    c.addrs[h],
		Expert:         expert,
	})
	return err
}

func (c *cluster) startReplicas(h int) error {
	members := map[uint64]string{}
	for i, addr := range c.addrs {
		members[uint64(i+1)] = addr
	}
	for _, g := range c.groups {
		rc := config.Config{
			ReplicaID:    uint64(h + 1),
			ShardID:      g.shard,
			CheckQuorum:  true,
			PreVote:      true,
			ElectionRTT:  c.o.electionMS / c.o.rttMS,
			HeartbeatRTT: c.o.heartbeatMS / c.o.rttMS,
		}
		if err := c.nh[h].StartReplica(members, false, newCounter, rc); err != nil {
			return fmt.Errorf("host %d, group %d: %w", h, g.shard, err)
		}
	}
	return nil
}

// refresh records and returns the host that claims to lead g in the highest term. It returns -1 if none does.
func (c *cluster) refresh(g *group) int {
	best, bestTerm := -1, uint64(0)
	for h := 0; h < hosts; h++ {
		id, term, ok, err := c.nh[h].GetLeaderID(g.shard)
		if err == nil && ok && id == uint64(h+1) && term > bestTerm {
			best, bestTerm = h, term
		}
	}
	if best >= 0 {
		g.leader.Store(int32(best))
	}
	return best
}

func (c *cluster) waitLeaders(limit time.Duration) error {
	deadline := time.Now().Add(limit)
	for _, g := range c.groups {
		for c.refresh(g) < 0 {
			if time.Now().After(deadline) {
				return fmt.Errorf("group %d has no leader after %v", g.shard, limit)
			}
			time.Sleep(5 * time.Millisecond)
		}
	}
	return nil
}

// balance spreads the leaders evenly over the hosts, as far as the time allows.
func (c *cluster) balance(limit time.Duration) {
	for deadline := time.Now().Add(limit); time.Now().Before(deadline); time.Sleep(500 * time.Millisecond) {
		left := 0
		for i, g := range c.groups {
			want := i % hosts
			h := c.refresh(g)
			if h == want {
				continue
			}
			left++
			if h >= 0 {
				_ = c.nh[h].RequestLeaderTransfer(g.shard, uint64(want+1))
			}
		}
		if left == 0 {
			return
		}
	}
}

// leaders refreshes all groups, and counts those that each host leads.
func (c *cluster) leaders() (n [hosts]int) {
	for _, g := range c.groups {
		if h := c.refresh(g); h >= 0 {
			n[h]++
		}
	}
	return n
}

// counter is a state machine that counts its entries and keeps the last payload.
type counter struct {
	n    uint64
	last []byte
}

var errNoSnapshots = errors.New("the benchmark takes no snapshots")

func newCounter(uint64, uint64) sm.IStateMachine { return &counter{} }

func (c *counter) Update(e sm.Entry) (sm.Result, error) {
	c.n++
	c.last = append(c.last[:0], e.Cmd...)
	return sm.Result{Value: c.n}, nil
}

func (c *counter) Lookup(any) (any, error) { return c.n, nil }

func (c *counter) SaveSnapshot(io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return errNoSnapshots
}

func (c *counter) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	return errNoSnapshots
}

func (c *counter) Close() error { return nil }
