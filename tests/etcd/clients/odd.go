package main

import (
	"errors"
	"fmt"
	"math/rand"
	"time"
)

// A sequence of calls with odd arguments. It begins on empty sides without users, alarms or learners.
type scene struct {
	name  string
	calls func(*oddDraw) []call
	// How many of the -seeds stand for one sequence of this scene. 0: the scene runs once.
	seedsEach int64
}

var (
	oddScenes = []scene{
		{"keys and leases", oddKeys, 12},
		{"sizes", oddSizes, 0},
		{"locks and elections", oddLocks, 25},
		{"maintenance", oddMaintenance, 25},
		{"alarms", oddAlarms, 25},
		{"members", oddMembers, 50},
		{"HTTP", oddHTTP, 0},
	}
	// These change the revision of the group's users.
	oddUserScenes = []scene{
		{"users with auth off", oddUsers, 50},
		{"users with auth on", oddRights, 50},
	}
)

// sequences gives the seeds of the sequences that run. `-seeds 1` runs one of each scene.
func sequences(seedsEach int64) (seedsToRun []int64) {
	count := int64(1)
	if seedsEach > 0 {
		count = max(1, *seeds/seedsEach)
	}
	for at := range count {
		seedsToRun = append(seedsToRun, *seed+at)
	}
	return seedsToRun
}

// sameOddities gives the differences between an etcd and a group that the table of exceptions lacks. The seed of a
// sequence chooses its node.
func sameOddities(endpoints []string, scenes []scene) (failures []string) {
	endpoint, stop := startEtcd()
	defer stop()
	absent := &absentMembers{}
	defer absent.close()
	etcd := newProbe(endpoint, 0)
	var nodes []*probe
	for _, endpoint := range endpoints {
		nodes = append(nodes, newProbe(endpoint, *group))
	}
	for _, scene := range scenes {
		for _, at := range sequences(scene.seedsEach) {
			random := rand.New(rand.NewSource(at))
			node := nodes[uint64(at)%uint64(len(nodes))]
			first := pair{etcd.side, node.side}.level()
			d := &oddDraw{draw: draw{Rand: random, first: first, last: first}, absent: absent}
			began, calls := time.Now(), scene.calls(d)
			for _, difference := range differences(etcd, node, calls) {
				failures = append(failures, fmt.Sprintf("%s, -seed %d -seeds 1 odd:\n%s", scene.name, at, difference))
			}
			if err := errors.Join(both(etcd, node, (*probe).reset)); err != nil {
				return append(failures, fmt.Sprintf("%s, -seed %d -seeds 1 odd: no clean-up: %v", scene.name, at, err))
			}
			progress(fmt.Sprintf("%s, seed %d: %d calls", scene.name, at, len(calls)), began)
		}
	}
	return failures
}

// differences stops when the revisions of the sides part, because all later answers would differ.
func differences(etcd, node *probe, calls []call) (found []string) {
	both(etcd, node, (*probe).begin)
	for at, call := range calls {
		want, got := both(etcd, node, func(p *probe) string { return p.ask(call) })
		if want == got {
			continue
		}
		if want, got = withoutExceptions(call.String(), want, got); want == got {
			continue
		}
		found = append(found, fmt.Sprintf("call %d: %s\n%s", at, shorten(call.String()), differ(want, got)))
		if etcdAt, nodeAt := both(etcd, node, (*probe).revision); etcdAt != nodeAt {
			break
		}
	}
	return found
}

// sameOddWatches compares all that watchers with odd arguments get on one stream.
func sameOddWatches(p pair) (failures []string) {
	for _, at := range sequences(25) {
		first := p.level()
		d := oddDraw{draw: draw{Rand: rand.New(rand.NewSource(at)), first: first, last: first}}
		var requests []message
		for range 20 {
			if request := d.watchRequest(); !endsWatches(request) {
				d.spoil(request.GetCreateRequest())
				requests = append(requests, request)
			}
			requests = append(requests, d.put(), d.deletion())
			d.last++
		}
		if difference := p.compare(requests); difference != "" {
			failures = append(failures, fmt.Sprintf("odd watches, -seed %d -seeds 1:\n%s", at, difference))
		}
	}
	return failures
}
