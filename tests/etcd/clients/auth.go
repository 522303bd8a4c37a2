package main

import (
	"context"
	"fmt"
	"math/rand"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	officepb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
)

// A request by a user who has logged in, or by nobody.
type by struct {
	user string
	message
}

func (b by) String() string {
	return fmt.Sprintf("by %q: %T %s", b.user, b.message, b.message.String())
}

// An answer of which only is compared that there is one.
type answered struct{}

func (answered) String() string { return "an answer" }

// plain connects without etcd's client, which repeats what is refused for its token.
func plain(endpoint string, group uint) *side {
	target := "passthrough:///" + name(endpoint, group)
	connection, err := grpc.NewClient(target, grpc.WithContextDialer(dial), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	return sideOf(connection)
}

// as adds the token of a user.
func (s *side) as(ctx context.Context, user string) context.Context {
	if user == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "token", s.tokens[user])
}

// sendAuth sends what only matters where users are asked for.
func (s *side) sendAuth(ctx context.Context, request message) (message, error) {
	switch request := request.(type) {
	case *pb.AuthEnableRequest:
		return s.auth.AuthEnable(ctx, request)
	case *pb.AuthDisableRequest:
		return s.auth.AuthDisable(ctx, request)
	case *pb.AuthStatusRequest:
		return s.auth.AuthStatus(ctx, request)
	case *pb.AuthenticateRequest:
		answer, err := s.auth.Authenticate(ctx, request)
		if err == nil {
			s.tokens[request.Name], answer.Token = answer.Token, "a token"
		}
		return answer, err
	case *pb.AuthUserAddRequest:
		return s.auth.UserAdd(ctx, request)
	case *pb.AuthUserGetRequest:
		return s.auth.UserGet(ctx, request)
	case *pb.AuthUserListRequest:
		return s.auth.UserList(ctx, request)
	case *pb.AuthUserDeleteRequest:
		return s.auth.UserDelete(ctx, request)
	case *pb.AuthUserChangePasswordRequest:
		return s.auth.UserChangePassword(ctx, request)
	case *pb.AuthUserGrantRoleRequest:
		return s.auth.UserGrantRole(ctx, request)
	case *pb.AuthUserRevokeRoleRequest:
		return s.auth.UserRevokeRole(ctx, request)
	case *pb.AuthRoleAddRequest:
		return s.auth.RoleAdd(ctx, request)
	case *pb.AuthRoleGetRequest:
		return s.auth.RoleGet(ctx, request)
	case *pb.AuthRoleListRequest:
		return s.auth.RoleList(ctx, request)
	case *pb.AuthRoleDeleteRequest:
		return s.auth.RoleDelete(ctx, request)
	case *pb.AuthRoleGrantPermissionRequest:
		return s.auth.RoleGrantPermission(ctx, request)
	case *pb.AuthRoleRevokePermissionRequest:
		return s.auth.RoleRevokePermission(ctx, request)
	case *pb.StatusRequest:
		_, err := s.upkeep.Status(ctx, request)
		return answered{}, err
	case *pb.AlarmRequest:
		_, err := s.upkeep.Alarm(ctx, request)
		return answered{}, err
	case *pb.DefragmentRequest:
		_, err := s.upkeep.Defragment(ctx, request)
		return answered{}, err
	case *pb.HashRequest:
		_, err := s.upkeep.Hash(ctx, request)
		return answered{}, err
	case *pb.HashKVRequest:
		_, err := s.upkeep.HashKV(ctx, request)
		return answered{}, err
	case *pb.MoveLeaderRequest:
		_, err := s.upkeep.MoveLeader(ctx, request)
		return answered{}, err
	case *pb.MemberListRequest:
		_, err := s.members.MemberList(ctx, request)
		return answered{}, err
	case *pb.MemberRemoveRequest:
		_, err := s.members.MemberRemove(ctx, request)
		return answered{}, err
	case *pb.MemberPromoteRequest:
		_, err := s.members.MemberPromote(ctx, request)
		return answered{}, err
	case *pb.WatchRequest:
		ctx, stop := context.WithCancel(ctx)
		defer stop()
		stream, err := s.watch.Watch(ctx)
		if err != nil {
			return nil, err
		}
		if err := stream.Send(request); err != nil {
			return nil, err
		}
		return stream.Recv()
	}
	return nil, fmt.Errorf("nobody answers %T", request)
}

func user(name, password string) *pb.AuthUserAddRequest {
	return &pb.AuthUserAddRequest{Name: name, Password: password}
}

func login(name, password string) *pb.AuthenticateRequest {
	return &pb.AuthenticateRequest{Name: name, Password: password}
}

func give(user, role string) *pb.AuthUserGrantRoleRequest {
	return &pb.AuthUserGrantRoleRequest{User: user, Role: role}
}

func allow(role string, kind authpb.Permission_Type, key, end string) *pb.AuthRoleGrantPermissionRequest {
	permission := &authpb.Permission{PermType: kind, Key: []byte(key), RangeEnd: []byte(end)}
	return &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: permission}
}

// before has what is asked while auth is off, and then turns it on.
func before() []message {
	noPassword := &authpb.UserAddOptions{NoPassword: true}
	return []message{
		&pb.AuthEnableRequest{}, &pb.AuthDisableRequest{}, login("root", "r"),
		user("", "x"), user("root", "r"), user("root", "other"), user("long", strings.Repeat("x", 73)),
		&pb.AuthEnableRequest{},
		give("root", "nothing"), give("nobody", "root"), give("root", "root"), give("root", "root"),
		&pb.AuthRoleGetRequest{Role: "root"}, &pb.AuthRoleAddRequest{Name: "root"}, &pb.AuthRoleGetRequest{Role: "root"},
		&pb.AuthRoleAddRequest{}, &pb.AuthRoleAddRequest{Name: "team"}, &pb.AuthRoleAddRequest{Name: "team"},
		user("ann", "a"), give("ann", "team"), &pb.AuthUserAddRequest{Name: "bob", Options: noPassword},
		&pb.AuthUserAddRequest{Name: "carl", HashedPassword: "not looked at"}, user("longest", strings.Repeat("x", 72)),
		allow("team", authpb.READWRITE, "a", ""), allow("team", authpb.READ, "b", ""), allow("team", authpb.WRITE, "c", ""),
		allow("team", authpb.READWRITE, "lock/", "lock0"),
		allow("team", authpb.READ, "x", "y"), allow("team", authpb.READ, "y", "z"),
		allow("team", authpb.WRITE, "b", "a"), allow("team", authpb.WRITE, "", "a"), allow("nothing", authpb.WRITE, "a", ""),
		&pb.AuthRoleGrantPermissionRequest{Name: "team"},
		&pb.AuthRoleRevokePermissionRequest{Role: "team", Key: []byte("q")},
		&pb.AuthRoleRevokePermissionRequest{Role: "nothing", Key: []byte("a")},
		&pb.AuthRoleGetRequest{Role: "team"}, &pb.AuthRoleListRequest{}, &pb.AuthUserListRequest{},
		&pb.AuthUserGetRequest{Name: "ann"}, &pb.AuthUserGetRequest{Name: "nobody"},
		&pb.AuthStatusRequest{}, put("a", "1"), put("b", "1"), put("z", "1"),
		&pb.LeaseGrantRequest{ID: 7, TTL: 1000}, &pb.LeaseGrantRequest{ID: 8, TTL: 1000}, &pb.LeaseGrantRequest{ID: 9, TTL: 1000},
		&pb.PutRequest{Key: []byte("a"), Lease: 7}, &pb.PutRequest{Key: []byte("b"), Lease: 8},
		&pb.AuthEnableRequest{}, &pb.AuthEnableRequest{},
		login("root", "r"), login("ann", "a"), login("ann", "wrong"), login("bob", ""), login("bob", "b"), login("carl", ""),
		login("nobody", ""), login("longest", strings.Repeat("x", 72)), login("longest", strings.Repeat("x", 80)),
	}
}

// anything has one of each kind of request, and some that are allowed in part.
func anything() []message {
	bytes := func(text string) []byte { return []byte(text) }
	old := func(key string) *pb.PutRequest { return &pb.PutRequest{Key: bytes(key), PrevKv: true} }
	leased := func(id int64) *pb.PutRequest { return &pb.PutRequest{Key: bytes("c"), Lease: id} }
	drop := func(key, end string) *pb.DeleteRangeRequest {
		return &pb.DeleteRangeRequest{Key: bytes(key), RangeEnd: bytes(end)}
	}
	txn := func(compared string, then, or message) *pb.TxnRequest {
		op := func(request message) []*pb.RequestOp {
			switch request := request.(type) {
			case *pb.PutRequest:
				return []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: request}}}
			case *pb.RangeRequest:
				return []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: request}}}
			case *pb.DeleteRangeRequest:
				return []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}}}
			}
			return nil
		}
		return &pb.TxnRequest{Compare: []*pb.Compare{{Key: bytes(compared)}}, Success: op(then), Failure: op(or)}
	}
	watched := func(key, end string, from int64) *pb.WatchRequest {
		return watch(&pb.WatchCreateRequest{Key: bytes(key), RangeEnd: bytes(end), StartRevision: from})
	}
	return []message{
		get("a", ""), get("c", ""), get("x", "z"), get("x", "z\x00"), get("a", "\x00"), get("", ""),
		put("a", "2"), put("b", "2"), put("c", "2"), old("a"), old("c"), drop("c", ""), drop("b", ""), drop("a", "d"),
		txn("a", put("c", "3"), get("b", "")), txn("c", get("a", ""), nil), txn("a", get("a", ""), put("b", "3")),
		txn("a", drop("c", ""), old("c")),
		leased(7), leased(8), leased(9), leased(99),
		&pb.LeaseTimeToLiveRequest{ID: 7, Keys: true}, &pb.LeaseTimeToLiveRequest{ID: 8, Keys: true},
		&pb.LeaseTimeToLiveRequest{ID: 8}, &pb.LeaseTimeToLiveRequest{ID: 99, Keys: true}, &pb.LeaseLeasesRequest{},
		&pb.LeaseKeepAliveRequest{ID: 7}, &pb.LeaseKeepAliveRequest{ID: 8}, &pb.LeaseKeepAliveRequest{ID: 99},
		&pb.LeaseGrantRequest{ID: 10, TTL: 1000}, &pb.LeaseRevokeRequest{ID: 8}, &pb.LeaseRevokeRequest{ID: 10},
		&pb.LeaseRevokeRequest{ID: 99},
		&lockpb.LockRequest{Name: bytes("lock"), Lease: 9}, &lockpb.UnlockRequest{Key: bytes("lock/9")},
		&lockpb.LockRequest{Name: bytes("b"), Lease: 9}, &lockpb.UnlockRequest{Key: bytes("b/9")},
		&officepb.CampaignRequest{Name: bytes("lock"), Lease: 9}, &officepb.LeaderRequest{Name: bytes("lock")},
		&officepb.CampaignRequest{Name: bytes("b"), Lease: 9}, &officepb.LeaderRequest{Name: bytes("b")},
		drop("lock/9", ""), drop("b/9", ""),
		watched("a", "", 0), watched("c", "", 0), watched("c", "", -1), watched("", "", 0), watched("x", "z", 0), watched("c", "b", 0),
		&pb.CompactionRequest{Revision: -1},
		&pb.StatusRequest{}, &pb.AlarmRequest{}, &pb.DefragmentRequest{}, &pb.HashRequest{}, &pb.HashKVRequest{},
		&pb.MoveLeaderRequest{TargetID: 12345}, &pb.MemberListRequest{}, &pb.MemberListRequest{Linearizable: true},
		&pb.AuthStatusRequest{}, &pb.AuthUserListRequest{}, &pb.AuthRoleListRequest{}, &pb.AuthEnableRequest{},
		&pb.AuthUserGetRequest{Name: "ann"}, &pb.AuthUserGetRequest{Name: "root"}, &pb.AuthUserGetRequest{},
		&pb.AuthRoleGetRequest{Role: "team"}, &pb.AuthRoleGetRequest{Role: "root"}, &pb.AuthRoleGetRequest{Role: "nothing"},
		user("new", "n"), &pb.AuthUserDeleteRequest{Name: "new"}, &pb.AuthUserDeleteRequest{Name: "root"},
		&pb.AuthRoleAddRequest{Name: "new"}, &pb.AuthRoleDeleteRequest{Role: "new"}, &pb.AuthRoleDeleteRequest{Role: "root"},
		&pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"}, &pb.AuthUserRevokeRoleRequest{Name: "bob", Role: "team"},
	}
}

// later has what becomes of tokens and rights when users and roles change; then auth is off, and nothing is left of it.
func later() []message {
	root := func(request message) message { return by{"root", request} }
	ann := func(request message) message { return by{"ann", request} }
	password := func(name, password string) message {
		return root(&pb.AuthUserChangePasswordRequest{Name: name, Password: password})
	}
	return []message{
		by{"ann", &pb.MemberRemoveRequest{ID: 12345}}, &pb.MemberPromoteRequest{ID: 12345},
		ann(get("b", "")), root(allow("team", authpb.WRITE, "b", "")), ann(get("b", "")), ann(put("b", "")),
		root(&pb.AuthRoleRevokePermissionRequest{Role: "team", Key: []byte("b")}), ann(put("b", "")),
		root(&pb.AuthUserRevokeRoleRequest{Name: "ann", Role: "team"}), ann(get("a", "")),
		root(give("ann", "team")), ann(get("a", "")),
		root(&pb.AuthRoleDeleteRequest{Role: "team"}), ann(get("a", "")), ann(&pb.AuthUserGetRequest{Name: "ann"}),
		password("ann", "b"), ann(get("a", "")), login("ann", "a"), login("ann", "b"), ann(get("a", "")),
		password("bob", "b"), login("bob", "b"), password("nobody", "b"), password("ann", strings.Repeat("x", 73)),
		root(&pb.AuthUserChangePasswordRequest{Name: "ann", HashedPassword: "!"}),
		password("ann", ""), login("ann", ""),
		root(&pb.AuthUserDeleteRequest{Name: "ann"}), ann(get("a", "")), login("ann", "b"),
		root(user("ann", "b")), ann(get("a", "")), root(give("ann", "root")), login("ann", "b"), ann(get("a", "")),
		ann(&pb.AuthRoleDeleteRequest{Role: "root"}), root(&pb.AuthStatusRequest{}),
		ann(&pb.AuthDisableRequest{}), ann(get("a", "")), get("a", ""), &pb.AuthStatusRequest{},
		&pb.AuthEnableRequest{}, ann(get("a", "")), login("root", "r"), root(&pb.AuthDisableRequest{}),
	}
}

// noUsers leaves nobody, and is asked where auth is off.
func noUsers() (requests []message) {
	for _, name := range []string{"ann", "bob", "carl", "longest", "new", "root"} {
		requests = append(requests, &pb.AuthUserDeleteRequest{Name: name})
	}
	for _, name := range []string{"new", "other", "root", "team"} {
		requests = append(requests, &pb.AuthRoleDeleteRequest{Role: name})
	}
	return requests
}

// randomUsers has random requests by random users, whose rights change all the time.
func randomUsers(seed, first int64, count int) []message {
	d := draw{Rand: rand.New(rand.NewSource(seed)), first: first, last: first}
	requests := []message{
		user("root", "r"), give("root", "root"), user("ann", "a"), user("bob", "b"),
		&pb.AuthRoleAddRequest{Name: "team"}, &pb.AuthRoleAddRequest{Name: "other"}, &pb.AuthEnableRequest{},
		login("root", "r"), login("ann", "a"), login("bob", "b"),
	}
	for range count {
		users := []string{"root", "ann", "ann", "ann", "bob", "bob", "bob"}
		if d.is(4) {
			requests = append(requests, by{"root", d.ruleChange()})
			continue
		}
		request := d.request()
		if watch, isWatch := request.(*pb.WatchRequest); isWatch {
			if watch.GetCreateRequest() == nil || watch.GetCreateRequest().StartRevision > 0 {
				continue // its first answer may be an event
			}
		}
		forward(request)
		requests = append(requests, by{users[d.Intn(len(users))], request})
		d.last++
	}
	return append(requests, by{"root", &pb.AuthDisableRequest{}})
}

// forward drops ends that are before their keys. Such a range has no keys; whether one may read it depends, in etcd, on
// the order in which other ranges were granted.
func forward(request message) {
	drop := func(key, end *[]byte) {
		if string(*end) != "\x00" && string(*end) < string(*key) {
			*end = nil
		}
	}
	switch request := request.(type) {
	case *pb.RangeRequest:
		drop(&request.Key, &request.RangeEnd)
	case *pb.DeleteRangeRequest:
		drop(&request.Key, &request.RangeEnd)
	case *pb.WatchRequest:
		drop(&request.GetCreateRequest().Key, &request.GetCreateRequest().RangeEnd)
	case *pb.TxnRequest:
		for _, compare := range request.Compare {
			drop(&compare.Key, &compare.RangeEnd)
		}
		for _, ops := range [][]*pb.RequestOp{request.Success, request.Failure} {
			for _, op := range ops {
				switch op := op.Request.(type) {
				case *pb.RequestOp_RequestRange:
					forward(op.RequestRange)
				case *pb.RequestOp_RequestDeleteRange:
					forward(op.RequestDeleteRange)
				case *pb.RequestOp_RequestTxn:
					forward(op.RequestTxn)
				}
			}
		}
	}
}

func (d *draw) ruleChange() message {
	role := []string{"team", "other"}[d.Intn(2)]
	user := []string{"ann", "bob"}[d.Intn(2)]
	switch n := d.Intn(20); {
	case n < 10:
		return allow(role, authpb.Permission_Type(d.Intn(3)), string(d.key()), string(d.of(ends)))
	case n < 13:
		return &pb.AuthRoleRevokePermissionRequest{Role: role, Key: d.key(), RangeEnd: d.of(ends)}
	case n < 17:
		return give(user, role)
	case n < 18:
		return &pb.AuthUserRevokeRoleRequest{Name: user, Role: role}
	case d.is(4):
		return &pb.AuthRoleDeleteRequest{Role: role}
	default:
		return &pb.AuthRoleAddRequest{Name: role}
	}
}

// sameRights asks an etcd and a group the same about users, and by users. A group that had users before has another
// revision of them.
func sameRights(endpoints []string) (failures []string) {
	etcd, stop := startEtcd()
	defer stop()
	var nodes []*side
	for _, endpoint := range endpoints {
		node := plain(endpoint, *group)
		nodes = append(nodes, node)
		node.tokens = nodes[0].tokens
	}
	pair := pair{plain(etcd, 0), nodes[0]}
	pair.level()
	everything := before()
	for _, name := range []string{"", "forged", "ann", "root"} {
		for _, request := range anything() {
			everything = append(everything, by{name, request})
		}
	}
	everything = append(append(everything, later()...), noUsers()...)
	failures = append(failures, pair.ask("users", everything, nodes)...)
	for at := *seed; at < *seed+*seeds/10 && len(failures) == 0; at++ {
		name := fmt.Sprintf("-seed %d -seeds 10", at)
		failures = append(failures, pair.ask(name, append(randomUsers(at, pair.level(), 200), noUsers()...), nodes)...)
	}
	return failures
}

// ask gives the differences of the answers. The group is asked at each of its nodes in turn.
func (p pair) ask(name string, requests []message, nodes []*side) (failures []string) {
	defer progress(name, time.Now())
	for at, request := range requests {
		node := p.group
		if !isLocal(request) {
			node = nodes[at%len(nodes)]
		}
		want, got := both(p.etcd, node, func(s *side) string { return s.ask(request) })
		if strings.HasPrefix(got, "header:") { // a node may refuse a request before it has caught up
			p.group = node
		}
		if want != got {
			failures = append(failures, fmt.Sprintf("%s:\n%s", name, tell(requests[at:at+1], differ(want, got))))
		}
	}
	return failures
}

// isLocal tells whether a node answers by what it has. So does the one that answered before, which has all.
func isLocal(request message) bool {
	if sent, ok := request.(by); ok {
		request = sent.message
	}
	switch request := request.(type) {
	case *pb.RangeRequest:
		return request.Serializable
	case *pb.WatchRequest, *pb.StatusRequest, *pb.AlarmRequest, *pb.DefragmentRequest, *pb.HashRequest, *pb.HashKVRequest,
		*pb.MoveLeaderRequest, *pb.MemberListRequest:
		return true
	}
	return false
}
