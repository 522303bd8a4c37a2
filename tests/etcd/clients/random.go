package main

import (
	"math/rand"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Keys so few that requests meet each other's.
var (
	keys   = []string{"a", "aa", "ab", "b", "ba", "c", "\x00", "\xff"}
	ends   = []string{"", "", "\x00", "ab", "b", "c", "a"}
	values = []string{"", "1", "2", "10", "\x00", "\xff\xfe"}
)

// What is drawn for a sequence of requests.
type draw struct {
	*rand.Rand
	// The revision before the sequence, and one that it may have come to.
	first, last int64
	// Whether a transaction may delete all keys from one on. etcd panics if one of them is then put with its old value
	// or lease.
	clears bool
}

// randomRequests gives the same requests for the same seed, but for their revisions.
func randomRequests(seed, first int64, count int) []message {
	d := draw{Rand: rand.New(rand.NewSource(seed)), first: first, last: first}
	var requests []message
	for range count {
		request := d.request()
		if endsWatches(request) {
			requests = append(requests, settled{})
			d.last++
		}
		requests = append(requests, request)
		d.last++
	}
	return requests
}

// endsWatches tells whether what watches are told depends on how far they are.
func endsWatches(request message) bool {
	switch request := request.(type) {
	case *pb.CompactionRequest:
		return true
	case *pb.WatchRequest:
		return request.GetCancelRequest() != nil
	}
	return false
}

func (d *draw) request() message {
	switch n := d.Intn(100); {
	case n < 25:
		return d.put()
	case n < 45:
		return d.rangeRequest()
	case n < 55:
		return d.deletion()
	case n < 75:
		d.clears = d.is(2)
		return d.txn(2)
	case n < 78:
		return &pb.CompactionRequest{Revision: d.revision(), Physical: d.is(2)}
	case n < 90:
		return d.leaseRequest()
	default:
		return d.watchRequest()
	}
}

// is holds once in so many times.
func (d *draw) is(oneIn int) bool { return d.Intn(oneIn) == 0 }

func (d *draw) of(texts []string) []byte { return []byte(texts[d.Intn(len(texts))]) }

func (d *draw) key() []byte {
	if d.is(150) {
		return nil
	}
	return d.of(keys)
}

// revision is most often one that there is.
func (d *draw) revision() int64 { return d.first - 1 + d.Int63n(d.last-d.first+3) }

// bound is most often 0, or a revision.
func (d *draw) bound() int64 {
	switch d.Intn(100) {
	case 0:
		return -1 - d.Int63n(3)
	case 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14:
		return d.revision()
	}
	return 0
}

// leaseID is 0 more often than not.
func (d *draw) leaseID() int64 { return max(0, d.Int63n(8)-4) }

func (d *draw) put() *pb.PutRequest {
	put := &pb.PutRequest{Key: d.key(), Value: d.of(values), Lease: d.leaseID(), PrevKv: d.is(3)}
	if put.IgnoreValue = d.is(8); put.IgnoreValue && !d.is(5) {
		put.Value = nil
	}
	if put.IgnoreLease = d.is(8); put.IgnoreLease && !d.is(5) {
		put.Lease = 0
	}
	return put
}

func (d *draw) deletion() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: d.key(), RangeEnd: d.of(ends), PrevKv: d.is(2)}
}

func (d *draw) rangeRequest() *pb.RangeRequest {
	request := &pb.RangeRequest{
		Key:               d.key(),
		RangeEnd:          d.of(ends),
		Limit:             max(0, d.Int63n(7)-3),
		Revision:          d.bound(),
		SortOrder:         pb.RangeRequest_SortOrder(d.Intn(3)),
		SortTarget:        pb.RangeRequest_SortTarget(d.Intn(5)),
		Serializable:      d.is(4),
		KeysOnly:          d.is(5),
		CountOnly:         d.is(8),
		MinModRevision:    d.bound(),
		MaxModRevision:    d.bound(),
		MinCreateRevision: d.bound(),
		MaxCreateRevision: d.bound(),
	}
	if d.is(100) {
		request.SortOrder = 7
	}
	if d.is(100) {
		request.SortTarget = 7
	}
	return request
}

func (d *draw) compare() *pb.Compare {
	compare := &pb.Compare{
		Result: pb.Compare_CompareResult(d.Intn(4)),
		Target: pb.Compare_CompareTarget(d.Intn(5)),
		Key:    d.key(),
	}
	if d.is(3) {
		compare.RangeEnd = d.of(ends)
	}
	target := compare.Target
	if d.is(30) {
		target = pb.Compare_CompareTarget(d.Intn(5)) // which is not what it says
	}
	switch target {
	case pb.Compare_VERSION:
		compare.TargetUnion = &pb.Compare_Version{Version: d.Int63n(4)}
	case pb.Compare_CREATE:
		compare.TargetUnion = &pb.Compare_CreateRevision{CreateRevision: d.bound()}
	case pb.Compare_MOD:
		compare.TargetUnion = &pb.Compare_ModRevision{ModRevision: d.bound()}
	case pb.Compare_VALUE:
		compare.TargetUnion = &pb.Compare_Value{Value: d.of(values)}
	case pb.Compare_LEASE:
		compare.TargetUnion = &pb.Compare_Lease{Lease: d.leaseID()}
	}
	return compare
}

func (d *draw) txn(depth int) *pb.TxnRequest {
	txn := &pb.TxnRequest{}
	for range d.Intn(3) {
		txn.Compare = append(txn.Compare, d.compare())
	}
	for range d.Intn(4) {
		txn.Success = append(txn.Success, d.op(depth))
	}
	for range d.Intn(4) {
		txn.Failure = append(txn.Failure, d.op(depth))
	}
	return txn
}

func (d *draw) op(depth int) *pb.RequestOp {
	switch n := d.Intn(10); {
	case n < 4:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: d.rangeRequest()}}
	case n < 7:
		put := d.put()
		if d.clears {
			put.IgnoreValue, put.IgnoreLease = false, false
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
	case n < 9 || depth == 0:
		deletion := d.deletion()
		if string(deletion.RangeEnd) == "\x00" && !d.clears {
			deletion.RangeEnd = nil
		}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}
	default:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: d.txn(depth - 1)}}
	}
}

func (d *draw) leaseRequest() message {
	id := 1 + d.Int63n(3)
	switch d.Intn(6) {
	case 0, 1:
		return &pb.LeaseGrantRequest{ID: id, TTL: 1000 + d.Int63n(3)}
	case 2:
		return &pb.LeaseRevokeRequest{ID: id}
	case 3:
		return &pb.LeaseKeepAliveRequest{ID: id}
	case 4:
		return &pb.LeaseTimeToLiveRequest{ID: id, Keys: d.is(2)}
	default:
		return &pb.LeaseLeasesRequest{}
	}
}

func (d *draw) watchRequest() *pb.WatchRequest {
	if d.is(4) {
		cancel := &pb.WatchCancelRequest{WatchId: d.Int63n(4)}
		return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: cancel}}
	}
	create := &pb.WatchCreateRequest{
		Key:           d.key(),
		RangeEnd:      d.of(ends),
		StartRevision: d.bound(),
		PrevKv:        d.is(2),
		Fragment:      d.is(2),
		WatchId:       max(0, d.Int63n(9)-6),
	}
	for _, filter := range []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE} {
		if d.is(5) {
			create.Filters = append(create.Filters, filter)
		}
	}
	return watch(create)
}

func watch(create *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}
