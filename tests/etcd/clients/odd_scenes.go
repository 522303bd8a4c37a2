package main

import (
	"cmp"
	"encoding/base64"
	"fmt"
	"math"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	officepb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"golang.org/x/crypto/bcrypt"
)

// repeat draws so many requests.
func (d *oddDraw) repeat(count int, request func() message) (calls []call) {
	for range count {
		calls = append(calls, d.calls(request())...)
	}
	return calls
}

func oddKeys(d *oddDraw) []call { return d.repeat(200, d.oddRequest) }

// oddRequest is a request of KV, Lease or Watch with up to two odd fields.
func (d *oddDraw) oddRequest() message {
	request := d.request()
	if _, isTxn := request.(*pb.TxnRequest); isTxn && d.clears {
		return d.oddRequest() // etcd has exited on a later read: "range failed to find revision pair"
	}
	spoilt := request
	if watch, isWatch := request.(*pb.WatchRequest); isWatch {
		if endsWatches(watch) {
			return d.oddRequest() // a new stream has no watcher to cancel
		}
		spoilt = watch.GetCreateRequest()
	}
	for range d.Intn(3) {
		d.spoil(spoilt)
	}
	if d.is(4) {
		d.last++
	}
	return request
}

// oddSizes has requests around each limit of etcd: 1.5 MiB for a write, and 2 MiB for a message.
func oddSizes(d *oddDraw) (calls []call) {
	large := strings.Repeat("v", 4<<20)
	write := large[:3<<19]
	inner := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put("k", write)}}
	for _, request := range []message{
		get(write, ""), &pb.TxnRequest{Failure: []*pb.RequestOp{inner}}, &pb.AuthRoleDeleteRequest{Role: write},
		put("k", large[:2<<20]), get(large[:2<<20], ""), put("k", large),
	} {
		calls = append(calls, call{request: request})
	}
	calls = append(calls, call{request: put("k", write), spelling: 1}, call{request: put("k", large+"vvv"), spelling: 1})
	for _, depth := range []int{30, 45, 60, 128} {
		txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: get("k", "")}}}}
		for range depth {
			txn = &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}}}
		}
		calls = append(calls, call{request: txn}, call{request: txn, spelling: 1})
	}
	return append(calls, d.calls(put("k", strings.Repeat("v", 200<<10)), get("k", ""), get("k", ""), get("k", ""))...)
}

func oddLocks(d *oddDraw) []call {
	grants := d.calls(&pb.LeaseGrantRequest{ID: 1, TTL: 1000}, &pb.LeaseGrantRequest{ID: -2, TTL: 1000})
	shared := d.calls(put("shared/1", "kept"), &lockpb.LockRequest{Name: []byte("shared"), Lease: 1}, get("shared/1", ""))
	return slices.Concat(grants, forgedLeaders(d), d.repeat(80, d.lockRequest), shared)
}

// forgedLeaders has two leader keys that no campaign gives. Each side accepts one, so their revisions meet again.
func forgedLeaders(d *oddDraw) []call {
	name := []byte("forged")
	proclaim := func(key string, revision, lease int64) message {
		return &officepb.ProclaimRequest{Leader: &officepb.LeaderKey{Name: name, Key: []byte(key), Rev: revision, Lease: lease}}
	}
	campaign := &officepb.CampaignRequest{Name: name, Lease: 1}
	calls := d.calls(campaign, proclaim("forged/1", d.first+1, 99), proclaim("forged/2", 0, 1))
	d.first += 2
	return calls
}

// lockRequest never waits: each name belongs to one lease.
func (d *oddDraw) lockRequest() message {
	lease := oneOf[int64](d, 1, 1, 1, -2, -2, 0, 99)
	name := []byte(fmt.Sprint("lock", lease))
	if lease == 1 && d.is(2) {
		name = d.of([]string{"", "\x00", "\xff", "x/y"})
	}
	key := fmt.Appendf(nil, "%s/%x", name, lease)
	leader := &officepb.LeaderKey{Name: name, Key: key, Rev: d.first + d.Int63n(6), Lease: lease}
	if d.is(3) {
		d.spoil(leader)
	}
	// etcd would grant a lease for 0 and abandon it. Another lease and the revision 0 are in forgedLeaders.
	leader.Lease, leader.Rev = cmp.Or(lease, 99), cmp.Or(leader.Rev, -1)
	switch d.Intn(8) {
	case 0:
		return &lockpb.LockRequest{Name: name, Lease: lease}
	case 1:
		return &lockpb.UnlockRequest{Key: leader.Key}
	case 2, 3:
		return &officepb.CampaignRequest{Name: name, Lease: lease, Value: d.of(values)}
	case 4:
		return &officepb.ProclaimRequest{Leader: oneOf(d, leader, leader, leader, nil), Value: d.of(values)}
	case 5:
		return &officepb.ResignRequest{Leader: oneOf(d, leader, leader, leader, nil)}
	default:
		return &officepb.LeaderRequest{Name: name}
	}
}

func oddMaintenance(d *oddDraw) []call {
	calls := d.repeat(60, func() message {
		if d.is(4) {
			d.last++
			return oneOf[message](d, put("a", "1"), put("b", "1"), &pb.CompactionRequest{Revision: d.revision()})
		}
		return d.maintenanceRequest()
	})
	// These are few, because a node allows a group 30 snapshots and leader moves in 30 s.
	return append(calls, d.calls(&pb.DefragmentRequest{}, &pb.SnapshotRequest{},
		&pb.MoveLeaderRequest{TargetID: d.unknownID()}, &pb.MoveLeaderRequest{TargetID: ownID})...)
}

func (d *oddDraw) maintenanceRequest() message {
	switch d.Intn(7) {
	case 0:
		return &pb.StatusRequest{}
	case 1:
		return &pb.HashRequest{}
	case 2, 3, 4:
		revision := oneOf(d, d.revision(), d.revision(), oneOf(d, oddNumbers...))
		if revision == d.first || slices.Contains(d.compactions, revision) {
			revision = 0 // etcd may answer with the hash that it took during that compaction
		}
		return &pb.HashKVRequest{Revision: revision}
	default:
		// No version is 3.6, to which etcd would go.
		version := oneOf(d, "", "3", "3.4", "3.7", "3.7.0", "3.8.1", "4.0", "v3.4", "3.4.0-rc.1", "3.4.0.0", "03.4", "-3.4", "x")
		return &pb.DowngradeRequest{Action: oneOf[pb.DowngradeRequest_DowngradeAction](d, 0, 0, 1, 1, 2, 9), Version: version}
	}
}

func (d *oddDraw) unknownID() uint64 { return oneOf[uint64](d, 0, 12345, 1<<32+1, math.MaxUint64) }

// oddAlarms has calls of all kinds under each set of alarms. No action is unknown, because etcd would panic.
func oddAlarms(d *oddDraw) []call {
	calls := d.calls(&pb.LeaseGrantRequest{ID: 1, TTL: 1000}, put("a", "1"), put("b", "1"))
	alarm := func(action pb.AlarmRequest_AlarmAction, kind pb.AlarmType) *pb.AlarmRequest {
		return &pb.AlarmRequest{Action: action, Alarm: kind, MemberID: oneOf(d, ownID, ownID, d.unknownID())}
	}
	anyKind := func() pb.AlarmType { return oneOf[pb.AlarmType](d, 0, 1, 2, 9) }
	under := func() message {
		switch d.Intn(10) {
		case 0:
			return oneOf[message](d, alarm(pb.AlarmRequest_GET, anyKind()), &pb.StatusRequest{})
		case 1:
			return oneOf(d, d.maintenanceRequest(), message(&pb.MemberListRequest{Linearizable: true}), message(&pb.AuthUserListRequest{}))
		case 2:
			return d.lockRequest()
		}
		return d.oddRequest()
	}
	for _, kinds := range [][]pb.AlarmType{{pb.AlarmType_NOSPACE}, {pb.AlarmType_CORRUPT}, {anyKind(), anyKind(), anyKind()}} {
		var ends []message
		for _, kind := range kinds {
			raise := alarm(pb.AlarmRequest_ACTIVATE, kind)
			calls = append(calls, d.calls(raise, raise, &pb.AlarmRequest{}, &pb.StatusRequest{})...)
			end := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: kind, MemberID: raise.MemberID}
			ends = append(ends, alarm(pb.AlarmRequest_DEACTIVATE, anyKind()), end, end, &pb.AlarmRequest{}, put("a", "2"))
		}
		calls = append(append(calls, d.repeat(40, under)...), d.calls(ends...)...)
	}
	return calls
}

var (
	oddUserNames = []string{"ann", "ann", "ann", "bob", "bob", "", " ", "é/\x00\"", "Root", strings.Repeat("u", 300)}
	oddRoleNames = []string{"team", "team", "team", "other", "root", "", "é/\x00\"", strings.Repeat("r", 300)}
)

// cheapHash is the hash of a password as a client sends it, at a cost that takes no time.
func cheapHash(password string) string {
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	check(err)
	return base64.StdEncoding.EncodeToString(hash)
}

func oddUsers(d *oddDraw) []call {
	calls := append(d.repeat(120, d.userRequest), d.calls(user("carl", "c"))...)
	calls = append(calls, d.calls(&pb.AuthUserAddRequest{Name: "dora", Options: &authpb.UserAddOptions{NoPassword: true}})...)
	// These come last, because the revision of the users differs after them.
	for _, name := range []string{"carl", "dora", "nobody"} {
		calls = append(calls, d.calls(&pb.AuthUserChangePasswordRequest{Name: name, HashedPassword: "not base64"})...)
	}
	return calls
}

func oddRights(d *oddDraw) []call {
	calls := d.calls(
		user("root", "r"), give("root", "root"),
		user("ann", "a"), &pb.AuthRoleAddRequest{Name: "team"},
		give("ann", "team"), allow("team", authpb.READWRITE, "a", "b"), &pb.AuthEnableRequest{}, login("root", "r"), login("ann", "a"))
	calls = append(calls, d.repeat(150, func() message {
		if d.is(3) {
			return by{"root", d.userRequest()}
		}
		request := oneOf(d, d.userRequest, d.userRequest, d.oddRequest, d.oddRequest, d.maintenanceRequest, func() message {
			return oneOf[message](d, login("ann", "a"), &pb.AlarmRequest{}, &pb.MemberListRequest{}, &pb.MemberRemoveRequest{ID: 12345},
				&pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE}, &pb.MemberAddRequest{}, &pb.MemberUpdateRequest{ID: 12345})
		})()
		forward(request)
		return by{oneOf(d, "root", "ann", "ann", "ann", "", "forged"), request}
	})...)
	return append(calls, d.calls(by{"root", &pb.AuthDisableRequest{}})...)
}

// userRequest leaves the user root as it is, who ends the scene.
func (d *oddDraw) userRequest() message {
	name, role := oneOf(d, oddUserNames...), oneOf(d, oddRoleNames...)
	hash := oneOf(d, cheapHash("a"), cheapHash("a"), cheapHash(""), "bm8gaGFzaA==")
	switch d.Intn(18) {
	case 0, 1:
		options := &authpb.UserAddOptions{NoPassword: true}
		if d.is(6) { // a password is hashed at full cost
			options = oneOf(d, nil, &authpb.UserAddOptions{})
		}
		return &pb.AuthUserAddRequest{Name: name, Password: oneOf(d, "a", ""), HashedPassword: hash, Options: options}
	case 2:
		return &pb.AuthUserChangePasswordRequest{Name: name, HashedPassword: hash}
	case 3:
		return login(name, oneOf(d, "a", "a", "", "wrong"))
	case 4, 5:
		return give(name, role)
	case 6:
		return &pb.AuthUserRevokeRoleRequest{Name: name, Role: role}
	case 7, 8:
		return &pb.AuthRoleAddRequest{Name: role}
	case 9, 10, 11:
		request := allow(role, authpb.Permission_Type(d.Intn(3)), string(d.key()), string(d.of(ends)))
		if d.is(3) {
			d.spoil(request.Perm)
		}
		return request
	case 12:
		return &pb.AuthRoleRevokePermissionRequest{Role: role, Key: d.key(), RangeEnd: d.of(ends)}
	case 13:
		return oneOf[message](d, &pb.AuthUserDeleteRequest{Name: name}, &pb.AuthRoleDeleteRequest{Role: role})
	case 14:
		return &pb.AuthUserGetRequest{Name: name}
	case 15, 16:
		return &pb.AuthRoleGetRequest{Role: role}
	default:
		return oneOf[message](d, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthStatusRequest{})
	}
}
