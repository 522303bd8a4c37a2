package main

import (
	"net"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The ports of members that do not run. This program holds them, so that the servers dial nobody else.
type absentMembers struct{ listeners []net.Listener }

// newAddress never gives an address twice: etcd derives a member's id from its URL and the second.
func (a *absentMembers) newAddress() string {
	listener := listenOnLoopback()
	a.listeners = append(a.listeners, listener)
	go func() {
		for connection, err := listener.Accept(); err == nil; connection, err = listener.Accept() {
			connection.Close()
		}
	}()
	return listener.Addr().String()
}

func (a *absentMembers) newURL() string { return "http://" + a.newAddress() }

func (a *absentMembers) close() {
	for _, listener := range a.listeners {
		listener.Close()
	}
}

// oddMembers adds learners only: a voter that does not run would take the quorum of the one etcd.
func oddMembers(d *oddDraw) []call {
	add := func(urls ...string) message { return &pb.MemberAddRequest{PeerURLs: urls, IsLearner: true} }
	address := d.absent.newAddress()
	url, other := "http://"+address, d.absent.newURL()
	badURLs := [][]string{
		nil, {""}, {address}, {"ftp://" + address}, {"http://127.0.0.1"}, {url + "/path"}, {"http://"}, {url + "x"}, {url, ""},
	}
	refused := func() message {
		switch d.Intn(7) {
		case 0, 1:
			return &pb.MemberAddRequest{PeerURLs: oneOf(d, badURLs...), IsLearner: d.is(2)}
		case 2:
			return add(ownURL)
		case 3:
			return &pb.MemberRemoveRequest{ID: d.unknownID()}
		case 4:
			return &pb.MemberPromoteRequest{ID: oneOf(d, ownID, addedID, d.unknownID())}
		case 5:
			return &pb.MemberUpdateRequest{ID: d.unknownID(), PeerURLs: oneOf(d, []string{other}, oneOf(d, badURLs...))}
		default:
			return &pb.MemberListRequest{Linearizable: d.is(2)}
		}
	}
	// An update has no bad URL, because etcd would panic.
	update := func(urls ...string) message { return &pb.MemberUpdateRequest{ID: addedID, PeerURLs: urls} }
	list, remove := &pb.MemberListRequest{Linearizable: true}, &pb.MemberRemoveRequest{ID: addedID}
	calls := append(d.repeat(15, refused), d.calls(add(url), list)...)
	calls = append(calls, d.repeat(15, refused)...)
	calls = append(calls, d.calls(
		&pb.MemberPromoteRequest{ID: addedID}, &pb.MoveLeaderRequest{TargetID: addedID}, put("a", "1"),
		update(url), update(ownURL), update(other), add(other), list,
		remove, list, remove, update(url), &pb.MemberPromoteRequest{ID: addedID},
		add(d.absent.newURL()), add(d.absent.newURL()))...)
	calls = append(calls, call{request: withoutLearners{}})
	for _, urls := range [][]string{
		{"https://" + d.absent.newAddress()}, {"HTTP://" + d.absent.newAddress()}, {d.absent.newURL() + "/"},
		{" " + d.absent.newURL() + " "}, {d.absent.newURL() + "?a=b"}, {d.absent.newURL(), d.absent.newURL()},
	} {
		calls = append(append(calls, d.calls(add(urls...))...), call{request: withoutLearners{}})
	}
	return calls
}

// The request that each side removes its learners. It has no answer.
type withoutLearners struct{}

func (withoutLearners) String() string { return "remove all learners" }
