package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.uber.org/zap"
)

// More keys than a transaction of a group may change.
const manyKeys = 150

// moving fills an etcd and prints its address. Whoever started it has a group follow that etcd, and says so with a line.
// When the last changes are printed to be written, it ends that, and says so with another line. The group then has the
// etcd's history; and so has an etcd that begins with the group's snapshot.
func moving(ctx context.Context, group *clientv3.Client) error {
	address, stop := startEtcd()
	defer stop()
	etcd := newSide(connect([]string{address}, 0))
	etcd.live(1, 300)
	for _, request := range []message{
		&pb.AuthUserAddRequest{Name: "ann", Password: "secret"}, &pb.AuthRoleAddRequest{Name: "team"},
		&pb.AuthUserGrantRoleRequest{User: "ann", Role: "team"},
	} {
		etcd.ask(request)
	}
	kept, err := etcd.client.Grant(ctx, 2)
	if err != nil {
		return err
	}
	etcd.ask(&pb.PutRequest{Key: []byte("kept"), Lease: int64(kept.ID)})
	if _, err := etcd.client.KeepAlive(ctx, kept.ID); err != nil {
		return err
	}
	told := make(chan struct{})
	input := bufio.NewReader(os.Stdin)
	fmt.Println(address)
	go func() {
		input.ReadString('\n')
		close(told)
	}()
	for seed, follows := int64(2), false; !follows; seed++ {
		etcd.live(seed, 20)
		select {
		case <-told:
			follows = true
		case <-time.After(50 * time.Millisecond):
		}
	}
	if err := etcd.endMany(ctx); err != nil {
		return err
	}
	etcd.live(1000, 300)
	if _, err := group.KeepAlive(ctx, kept.ID); err != nil { // its owner moves
		return err
	}
	fmt.Println("all is written")
	input.ReadString('\n')

	if err := sameHistory(ctx, etcd.client, group); err != nil {
		return fmt.Errorf("the group that follows: %w", err)
	}
	if _, err := group.Revoke(ctx, kept.ID); err != nil { // it would end meanwhile
		return err
	}
	return restored(ctx, group)
}

// live has random requests done, but forgets no history: the group may not have it yet. Nor does a transaction delete all
// keys from one on: etcd does not see that it then puts one of them, and changes a key twice at one revision.
func (s *side) live(seed, count int64) {
	for _, request := range randomRequests(seed, 1, int(count)) {
		switch request := request.(type) {
		case settled, *pb.WatchRequest, *pb.CompactionRequest:
		case *pb.LeaseGrantRequest:
			request.TTL = 1000 // one that ends and begins again is the same
			s.ask(request)
		case *pb.TxnRequest:
			if !strings.Contains(request.String(), `range_end:"\x00"`) {
				s.ask(request)
			}
		default:
			s.ask(request)
		}
	}
}

// endMany deletes many keys at once: with their lease, and as a range in which others come and go.
func (s *side) endMany(ctx context.Context) error {
	lease, err := s.client.Grant(ctx, 3600)
	if err != nil {
		return err
	}
	for at := range manyKeys {
		for key, id := range map[string]clientv3.LeaseID{"leased": lease.ID, "between": 0, "ranged": 0} {
			if _, err := s.client.Put(ctx, fmt.Sprintf("%03d%s", at, key), "", clientv3.WithLease(id)); err != nil {
				return err
			}
		}
	}
	if _, err := s.client.Revoke(ctx, lease.ID); err != nil {
		return err
	}
	_, err = s.client.Delete(ctx, "000", clientv3.WithRange("149ranged"))
	return err
}

// sameHistory compares all keys at each revision, and the leases.
func sameHistory(ctx context.Context, want, got *clientv3.Client) error {
	newest, err := want.Get(ctx, "kept")
	if err != nil {
		return err
	}
	at := func(client *clientv3.Client, revision int64) string {
		all, err := client.Get(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithRev(revision))
		if err != nil {
			return err.Error()
		}
		return fmt.Sprint(all.Header.Revision, all.Kvs)
	}
	for revision := int64(0); revision <= newest.Header.Revision; revision++ {
		want, got := both(want, got, func(client *clientv3.Client) string { return at(client, revision) })
		if want != got {
			return fmt.Errorf("at revision %d\n%s", revision, differ(want, got))
		}
	}
	wanted, found := both(want, got, func(client *clientv3.Client) string { return beside(ctx, client) })
	if wanted != found {
		return fmt.Errorf("leases and users\n%s", differ(wanted, found))
	}
	fmt.Printf("%d revisions, leases and users:\n%s", newest.Header.Revision, wanted)
	return nil
}

// beside tells the leases and users.
func beside(ctx context.Context, client *clientv3.Client) string {
	side := newSide(client)
	all, err := side.lease.LeaseLeases(ctx, &pb.LeaseLeasesRequest{})
	check(err)
	text(all) // sorts them
	var told strings.Builder
	for _, lease := range all.Leases {
		fmt.Fprintln(&told, side.ask(&pb.LeaseTimeToLiveRequest{ID: lease.ID, Keys: true}))
	}
	for _, request := range []message{
		&pb.AuthStatusRequest{}, &pb.AuthUserGetRequest{Name: "ann"}, &pb.AuthRoleListRequest{},
	} {
		fmt.Fprintln(&told, side.ask(request))
	}
	return told.String()
}

// restored has an etcd begin with a snapshot of the group, by etcd's own tools.
func restored(ctx context.Context, group *clientv3.Client) error {
	dir, err := os.MkdirTemp("", "snapshot")
	check(err)
	defer os.RemoveAll(dir)
	file, data := filepath.Join(dir, "group.db"), filepath.Join(dir, "data")
	config := clientv3.Config{Endpoints: group.Endpoints()[:1], DialOptions: dialOptions()}
	manager := snapshot.NewV3(zap.NewNop())
	version, err := manager.Save(ctx, config, file)
	if err != nil {
		return err
	}
	status, err := manager.Status(file)
	if err != nil {
		return err
	}
	fmt.Printf("snapshot of version %s: %+v\n", version, status)
	err = manager.Restore(snapshot.RestoreConfig{
		SnapshotPath:        file,
		Name:                "default",
		OutputDataDir:       data,
		PeerURLs:            []string{"http://localhost:2380"},
		InitialCluster:      "default=http://localhost:2380",
		InitialClusterToken: "etcd-cluster",
	})
	if err != nil {
		return err
	}
	address, stop := startEtcdIn(data)
	defer stop()
	if err := sameHistory(ctx, group, connect([]string{address}, 0)); err != nil {
		return fmt.Errorf("the etcd that begins with the group's snapshot: %w", err)
	}
	return nil
}
