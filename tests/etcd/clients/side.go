package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math"
	"net"
	"net/url"
	"os"
	"sort"
	"strings"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	officepb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

// Long beyond anything that works.
const patience = 20 * time.Second

// One of the two servers that get the same requests.
type side struct {
	connection *grpc.ClientConn

	client *clientv3.Client
	kv     pb.KVClient
	lease  pb.LeaseClient
	watch  pb.WatchClient
	locks  lockpb.LockClient
	office officepb.ElectionClient

	auth    pb.AuthClient
	upkeep  pb.MaintenanceClient
	members pb.ClusterClient
	// Of users who have logged in.
	tokens map[string]string
}

// Any message of the API.
type message interface{ String() string }

// startEtcd runs an etcd in this process, with nothing in it.
func startEtcd() (endpoint string, stop func()) {
	dir, err := os.MkdirTemp("", "etcd")
	check(err)
	return startEtcdIn(dir)
}

// startEtcdIn runs an etcd with what is in a directory, which is deleted in the end.
func startEtcdIn(dir string) (endpoint string, stop func()) {
	config := embed.NewConfig()
	config.Dir = dir
	config.LogLevel = "fatal"
	config.UnsafeNoFsync = true
	free := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	config.ListenPeerUrls = free
	config.EnableGRPCGateway = true
	etcd, err := startOnFreePort(config)
	check(err)
	<-etcd.Server.ReadyNotify()
	return etcd.Clients[0].Addr().String(), func() {
		etcd.Close()
		os.RemoveAll(dir)
	}
}

// startOnFreePort chooses the client port itself, because etcd's gateway dials the configured address. Another process
// may take the port first.
func startOnFreePort(config *embed.Config) (*embed.Etcd, error) {
	for {
		listener := listenOnLoopback()
		config.ListenClientUrls = []url.URL{{Scheme: "http", Host: listener.Addr().String()}}
		check(listener.Close())
		if etcd, err := embed.StartEtcd(config); !errors.Is(err, syscall.EADDRINUSE) {
			return etcd, err
		}
	}
}

func listenOnLoopback() net.Listener {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	return listener
}

// connect gives etcd's official client. A group other than 0 is named by the host name of the endpoints.
func connect(endpoints []string, group uint) *clientv3.Client {
	var named []string
	for _, endpoint := range endpoints {
		named = append(named, name(endpoint, group))
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   named,
		DialOptions: dialOptions(),
		Logger:      zap.NewNop(), // it tells of each error that is asked for
	})
	check(err)
	return client
}

// name gives an endpoint whose host name chooses the group.
func name(endpoint string, group uint) string {
	if group == 0 {
		return endpoint
	}
	_, port, err := net.SplitHostPort(endpoint)
	check(err)
	return fmt.Sprintf("g%d.localhost:%s", group, port)
}

func dialOptions() []grpc.DialOption {
	any := grpc.MaxCallRecvMsgSize(math.MaxInt32)
	return []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithDefaultCallOptions(any)}
}

// dial knows what names below localhost mean, which not every machine does.
func dial(ctx context.Context, address string) (net.Conn, error) {
	if host, port, err := net.SplitHostPort(address); err == nil && strings.HasSuffix(host, ".localhost") {
		address = net.JoinHostPort("127.0.0.1", port)
	}
	return (&net.Dialer{}).DialContext(ctx, "tcp", address)
}

func newSide(client *clientv3.Client) *side {
	side := sideOf(client.ActiveConnection())
	side.client = client
	return side
}

func sideOf(connection *grpc.ClientConn) *side {
	return &side{
		connection: connection,

		kv:     pb.NewKVClient(connection),
		lease:  pb.NewLeaseClient(connection),
		watch:  pb.NewWatchClient(connection),
		locks:  lockpb.NewLockClient(connection),
		office: officepb.NewElectionClient(connection),

		auth:    pb.NewAuthClient(connection),
		upkeep:  pb.NewMaintenanceClient(connection),
		members: pb.NewClusterClient(connection),
		tokens:  map[string]string{"forged": "forged"},
	}
}

// ask sends a request, and gives the answer or the error as a text that must be the same on both sides.
func (s *side) ask(request message) string {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	if sent, ok := request.(by); ok {
		ctx, request = s.as(ctx, sent.user), sent.message
	}
	answer, err := s.send(ctx, request)
	if err != nil {
		told := status.Convert(err)
		code := told.Code().String()
		switch request.(type) {
		case *lockpb.LockRequest, *lockpb.UnlockRequest, *officepb.CampaignRequest, *officepb.ProclaimRequest,
			*officepb.LeaderRequest, *officepb.ResignRequest:
			code = "" // etcd loses it there: it is Unknown
		}
		return fmt.Sprintf("%s: %s", code, told.Message())
	}
	dropLeasesOfKeysOnly(request, answer)
	return text(answer)
}

// dropLeasesOfKeysOnly hides an accepted difference: etcd 3.7 serves such a range from its index, which has no leases.
func dropLeasesOfKeysOnly(request, answer message) {
	switch request := request.(type) {
	case *pb.RangeRequest:
		if request.GetKeysOnly() && request.SortTarget != pb.RangeRequest_VALUE {
			for _, kv := range answer.(*pb.RangeResponse).GetKvs() {
				kv.Lease = 0
			}
		}
	case *pb.TxnRequest:
		txn, branch := answer.(*pb.TxnResponse), request.GetFailure()
		if txn.GetSucceeded() {
			branch = request.GetSuccess()
		}
		for at := range min(len(branch), len(txn.GetResponses())) {
			dropLeasesOfKeysOnly(branch[at].GetRequestRange(), txn.Responses[at].GetResponseRange())
			dropLeasesOfKeysOnly(branch[at].GetRequestTxn(), txn.Responses[at].GetResponseTxn())
		}
	}
}

func (s *side) send(ctx context.Context, request message) (message, error) {
	switch request := request.(type) {
	case *pb.RangeRequest:
		return s.kv.Range(ctx, request)
	case *pb.PutRequest:
		return s.kv.Put(ctx, request)
	case *pb.DeleteRangeRequest:
		return s.kv.DeleteRange(ctx, request)
	case *pb.TxnRequest:
		return s.kv.Txn(ctx, request)
	case *pb.CompactionRequest:
		return s.kv.Compact(ctx, request)
	case *pb.LeaseGrantRequest:
		return s.lease.LeaseGrant(ctx, request)
	case *pb.LeaseRevokeRequest:
		return s.lease.LeaseRevoke(ctx, request)
	case *pb.LeaseTimeToLiveRequest:
		return s.lease.LeaseTimeToLive(ctx, request)
	case *pb.LeaseLeasesRequest:
		return s.lease.LeaseLeases(ctx, request)
	case *lockpb.LockRequest:
		return s.locks.Lock(ctx, request)
	case *lockpb.UnlockRequest:
		return s.locks.Unlock(ctx, request)
	case *officepb.CampaignRequest:
		return s.office.Campaign(ctx, request)
	case *officepb.ProclaimRequest:
		return s.office.Proclaim(ctx, request)
	case *officepb.LeaderRequest:
		return s.office.Leader(ctx, request)
	case *officepb.ResignRequest:
		return s.office.Resign(ctx, request)
	case *pb.LeaseKeepAliveRequest:
		stream, err := s.lease.LeaseKeepAlive(ctx)
		if err != nil {
			return nil, err
		}
		if err := stream.Send(request); err != nil {
			return nil, err
		}
		return stream.Recv()
	}
	return s.sendAuth(ctx, request)
}

// text leaves out what two clusters need not have in common.
func text(answer message) string {
	if answer, ok := answer.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		if header := answer.GetHeader(); header != nil {
			header.ClusterId, header.MemberId, header.RaftTerm = 0, 0, 0
		}
	}
	switch answer := answer.(type) {
	case *pb.LeaseTimeToLiveResponse:
		if answer.TTL >= 0 && answer.TTL <= answer.GrantedTTL { // 0 is the last second
			answer.TTL = answer.GrantedTTL // some of it has passed
		}
		sort.Slice(answer.Keys, func(i, j int) bool { return string(answer.Keys[i]) < string(answer.Keys[j]) })
	case *pb.LeaseLeasesResponse:
		sort.Slice(answer.Leases, func(i, j int) bool { return answer.Leases[i].ID < answer.Leases[j].ID })
	}
	return answer.String()
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}
