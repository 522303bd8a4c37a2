package main

import (
	"bytes"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	officepb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

// Requests that random ones would not come to soon. Each list begins on empty sides, at the revision given.
var lists = map[string]func(first int64) []message{
	"sorted ranges":   sortedRanges,
	"limits":          limits,
	"history":         history,
	"leases":          leases,
	"locks":           locks,
	"transactions":    transactions,
	"watches":         watches,
	"large fragments": largeFragments,
}

func put(key, value string) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
}

func get(key, end string) *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte(key), RangeEnd: []byte(end)}
}

func sortedRanges(first int64) []message {
	requests := []message{
		put("a", "3"), put("b", "1"), put("c", "2"), put("d", "2"), put("a", "3"), put("c", "0"), put("a", "2"),
	}
	for order := range pb.RangeRequest_SortOrder(4) {
		for target := range pb.RangeRequest_SortTarget(6) {
			for _, limit := range []int64{-1, 0, 2, 4, 9} {
				request := get("a", "\x00")
				request.SortOrder, request.SortTarget, request.Limit = order, target, limit
				requests = append(requests, request)
			}
		}
	}
	return requests
}

func ops(count int) []*pb.RequestOp {
	var ops []*pb.RequestOp
	for at := range count {
		put := put(fmt.Sprint(at), "")
		ops = append(ops, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}})
	}
	return ops
}

func limits(first int64) []message {
	value := string(bytes.Repeat([]byte{'v'}, 3<<19))
	compare := make([]*pb.Compare, 129)
	for at := range compare {
		compare[at] = &pb.Compare{Key: []byte("k")}
	}
	nested := func(count int) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: ops(count)}}}
	}
	return []message{
		put("k", value[:1<<20]),
		put("k", value[:len(value)-100]),
		put("k", value[:len(value)]),
		put(value[:1<<20], ""),
		&pb.DeleteRangeRequest{Key: []byte(value)},
		&pb.TxnRequest{Success: ops(128)},
		&pb.TxnRequest{Success: ops(129)},
		&pb.TxnRequest{Failure: ops(129)},
		&pb.TxnRequest{Compare: compare[:128]},
		&pb.TxnRequest{Compare: compare},
		&pb.TxnRequest{Success: []*pb.RequestOp{nested(127)}},
		&pb.TxnRequest{Success: []*pb.RequestOp{nested(128)}},
		&pb.TxnRequest{Success: []*pb.RequestOp{nested(129)}},
		&pb.TxnRequest{Success: []*pb.RequestOp{nested(10), nested(9)}},
		get("", ""),
		get("", "\x00"),
		put("", ""),
		&pb.DeleteRangeRequest{},
		&pb.DeleteRangeRequest{RangeEnd: []byte{0}},
	}
}

func history(first int64) []message {
	at := func(revision int64) *pb.RangeRequest {
		request := get("a", "\x00")
		request.Revision = revision
		return request
	}
	requests := []message{
		put("a", "1"), put("b", "1"), put("a", "2"), &pb.DeleteRangeRequest{Key: []byte("b")}, put("b", "2"),
		at(-1), at(first), at(first + 1), at(first + 4), at(first + 5), at(first + 6),
		&pb.CompactionRequest{Revision: first + 6},
		&pb.CompactionRequest{Revision: first + 4, Physical: true},
		&pb.CompactionRequest{Revision: first + 4},
		&pb.CompactionRequest{Revision: first + 3},
		&pb.CompactionRequest{Revision: 0},
		&pb.CompactionRequest{Revision: -1},
		at(first + 3), at(first + 4), at(first + 5), at(0),
		watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: first + 3}),
		watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: first + 4, PrevKv: true}),
		watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: first + 5, PrevKv: true}),
		watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: -1}),
	}
	return append(requests, settled{}, &pb.CompactionRequest{Revision: first + 5}, at(first+5), at(first+4))
}

func leases(first int64) []message {
	with := func(key string, lease int64) *pb.PutRequest {
		put := put(key, "")
		put.Lease = lease
		return put
	}
	return []message{
		&pb.LeaseGrantRequest{ID: 7, TTL: 1000},
		&pb.LeaseGrantRequest{ID: 7, TTL: 1000},
		&pb.LeaseGrantRequest{ID: 8, TTL: 0},
		&pb.LeaseRevokeRequest{ID: 8},
		&pb.LeaseGrantRequest{ID: 8, TTL: -1},
		&pb.LeaseRevokeRequest{ID: 8},
		&pb.LeaseGrantRequest{ID: 8, TTL: 9_000_000_000},
		&pb.LeaseGrantRequest{ID: 9, TTL: 9_000_000_001},
		&pb.LeaseGrantRequest{ID: -5, TTL: 100},
		with("a", 7), with("b", 7), with("c", 8), with("d", 9), with("a", 8), with("e", -5),
		&pb.LeaseTimeToLiveRequest{ID: 7, Keys: true},
		&pb.LeaseTimeToLiveRequest{ID: 7},
		&pb.LeaseTimeToLiveRequest{ID: 8, Keys: true},
		&pb.LeaseTimeToLiveRequest{ID: 99, Keys: true},
		&pb.LeaseTimeToLiveRequest{},
		&pb.LeaseLeasesRequest{},
		&pb.LeaseKeepAliveRequest{ID: 7},
		&pb.LeaseKeepAliveRequest{ID: 99},
		&pb.LeaseKeepAliveRequest{},
		&pb.LeaseRevokeRequest{ID: 8},
		&pb.LeaseRevokeRequest{ID: 8},
		&pb.LeaseRevokeRequest{},
		get("a", "\x00"),
		with("b", 0),
		&pb.LeaseRevokeRequest{ID: 7},
		get("a", "\x00"),
		&pb.LeaseRevokeRequest{ID: -5},
	}
}

func locks(first int64) []message {
	name, office := []byte("lock"), []byte("office")
	leader := func(revision int64) *officepb.LeaderKey {
		return &officepb.LeaderKey{Name: office, Key: []byte("office/7"), Rev: revision, Lease: 7}
	}
	return []message{
		&pb.LeaseGrantRequest{ID: 7, TTL: 1000},
		&lockpb.LockRequest{Name: name, Lease: 7},
		&lockpb.LockRequest{Name: name, Lease: 7}, // by who has it
		&lockpb.LockRequest{Name: name, Lease: 99},
		&lockpb.UnlockRequest{Key: []byte("lock/7")},
		&lockpb.UnlockRequest{Key: []byte("lock/7")},
		&officepb.LeaderRequest{Name: office},
		&officepb.CampaignRequest{Name: office, Lease: 7, Value: []byte("a")},
		&officepb.CampaignRequest{Name: office, Lease: 7, Value: []byte("a")},
		&officepb.LeaderRequest{Name: office},
		&officepb.ProclaimRequest{Leader: leader(first + 3), Value: []byte("c")},
		&officepb.ProclaimRequest{Leader: leader(1), Value: []byte("d")},
		&officepb.ProclaimRequest{Value: []byte("d")},
		get("a", "\x00"),
		&officepb.ResignRequest{Leader: leader(first + 3)},
		&officepb.ResignRequest{Leader: leader(first + 3)},
		&officepb.ResignRequest{},
		&officepb.LeaderRequest{Name: office},
	}
}

func transactions(first int64) []message {
	inner := func(txn *pb.TxnRequest) *pb.RequestOp {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}
	}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: get("0", "9")}}
	old := get("0", "9")
	old.Revision = first + 1
	future := get("0", "9")
	future.Revision = first + 50
	return []message{
		&pb.TxnRequest{},
		&pb.TxnRequest{Success: []*pb.RequestOp{{}}},
		&pb.TxnRequest{Failure: []*pb.RequestOp{{}}},
		&pb.TxnRequest{Compare: []*pb.Compare{{}}},
		&pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("k"), Result: 9}}},
		&pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("k"), Target: 9}}},
		&pb.TxnRequest{Success: append(ops(2), read)},
		&pb.TxnRequest{Success: append(ops(2), ops(1)...)},
		&pb.TxnRequest{Success: append(ops(1), inner(&pb.TxnRequest{Failure: ops(1)}))},
		&pb.TxnRequest{Success: append([]*pb.RequestOp{read, inner(&pb.TxnRequest{Success: ops(2)})}, read)},
		&pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: old}}}},
		&pb.TxnRequest{Success: append(ops(1), &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: future}})},
		get("0", "9"),
	}
}

func watches(first int64) []message {
	all := func(from int64, id int64) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte{0}, StartRevision: from, WatchId: id}
	}
	cancel := func(id int64) *pb.WatchRequest {
		cancel := &pb.WatchCancelRequest{WatchId: id}
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}}
	}
	progress := &pb.WatchProgressRequest{}
	return []message{
		watch(all(0, 0)),
		&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: progress}},
		put("a", "1"), put("a", "2"), &pb.DeleteRangeRequest{Key: []byte("a"), RangeEnd: []byte{0}},
		watch(all(first+1, 2)),
		watch(all(first+1, 2)),
		watch(all(first+1, 0)),
		watch(all(first+6, 0)),
		watch(all(0, -1)),
		watch(all(0, -7)),
		watch(&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("a")}),
		watch(&pb.WatchCreateRequest{Key: []byte("b"), RangeEnd: []byte("b")}),
		watch(&pb.WatchCreateRequest{}),
		put("a", "1"), put("a", "2"), put("b", "2"), put("\x00", "2"),
		settled{}, cancel(2), cancel(2), cancel(77),
		&pb.TxnRequest{Success: ops(3)},
		put("a", "3"),
	}
}

func largeFragments(first int64) []message {
	value := string(bytes.Repeat([]byte{'v'}, 1<<20))
	requests := []message{}
	for at := range 5 {
		requests = append(requests, put(fmt.Sprint("a", at), value))
	}
	return append(requests,
		watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), StartRevision: first, Fragment: true}),
		watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), StartRevision: first}))
}
