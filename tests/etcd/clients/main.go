// Judges multiraft by etcd's own clients: its Go library, what is built on it, and etcdctl.
//
//	etcd_clients [-group N] same ENDPOINT        the same requests to a group and to an etcd: equal answers
//	etcd_clients [-group N] users ENDPOINTS      the same about users and by users, whose rights differ
//	etcd_clients [-group N] odd ENDPOINTS        only the calls with odd arguments of those two, see odd.go
//	etcd_clients [-group N] recipes ENDPOINTS    sessions, locks, elections, transactions in memory, queues
//	etcd_clients [-group N] lasting ENDPOINTS    the same while a node is killed, see lasting.go
//	etcd_clients [-group N] moving ENDPOINTS     a group that follows an etcd, and an etcd from the group, see moving.go
//	etcd_clients [-group N] tenants ENDPOINTS    many Kubernetes clusters at once, on the groups N, N + 1, …
//	etcd_clients kamaji FILE                     the life of Kamaji's tenants on the stores in a file, see kamaji.go
//	etcd_clients kamaji-sign FILE                the files that Kamaji gives to the API server of the first store
//	etcd_clients commands ENDPOINTS              etcdctl, to the default group
//	etcd_clients etcdctl …                       is etcdctl
//	etcd_clients etcd …                          is etcd
//	etcd_clients snapshot …                      is `etcdutl snapshot`
//
// An etcd for comparison runs in this process. `same`, `users` and `odd` need a group that nobody else uses,
// and empty it.
//
// The comparison has these limits:
//
//   - Hashes, sizes, Raft indexes, versions, tokens and member names are compared only for presence. Remaining TTLs are
//     rounded to 1,000 s.
//   - Calls that stop the single etcd are not sent, such as MemberAdd of a voter or an unknown alarm action.
package main

import (
	"context"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/etcdctl/v3/ctlv3"
	"go.etcd.io/etcd/etcdutl/v3/etcdutl"
	"go.etcd.io/etcd/server/v3/etcdmain"
)

var (
	group = flag.Uint("group", 0, "the group's id; 0: the default group of the nodes")
	seed  = flag.Int64("seed", 1, "of the first random sequence")
	seeds = flag.Int64("seeds", 50, "how many random sequences")
	many  = flag.Uint("tenants", 20, "how many Kubernetes clusters")
)

// etcd's own programs, by their first argument here.
var programs = map[string]func(){
	"etcd":     func() { etcdmain.Main(os.Args) },
	"etcdctl":  ctlv3.MustStart,
	"snapshot": func() { check(etcdutl.NewSnapshotCommand().Execute()) },
}

func main() {
	if len(os.Args) > 1 && programs[os.Args[1]] != nil {
		os.Args = os.Args[1:]
		programs[os.Args[0]]()
		return
	}
	flag.Parse()
	if flag.NArg() != 2 {
		flag.Usage()
		os.Exit(2)
	}
	failures := judge(flag.Arg(0), flag.Arg(1))
	for _, failure := range failures {
		fmt.Println(failure)
	}
	fmt.Printf("%s: %d failures\n", flag.Arg(0), len(failures))
	if len(failures) > 0 {
		os.Exit(1)
	}
}

func judge(part, endpoints string) []string {
	// This only ends a part that hangs. A part makes thousands of calls, which take minutes on a busy machine.
	ctx, cancel := context.WithTimeout(context.Background(), 30*patience)
	defer cancel()
	all := strings.Split(endpoints, ",")
	switch part {
	case "same":
		return append(same(all[0]), sameOddities(all, oddScenes)...)
	case "users":
		return append(sameRights(all), sameOddities(all, oddUserScenes)...)
	case "odd":
		return sameOddities(all, slices.Concat(oddScenes, oddUserScenes))
	case "commands":
		etcd, stop := startEtcd()
		defer stop()
		return commands(etcd, endpoints)
	case "recipes":
		return tryRecipes(ctx, all)
	case "moving":
		if err := moving(ctx, connect(all, *group)); err != nil {
			return []string{err.Error()}
		}
		return nil
	case "kamaji":
		return kamaji(readDataStores(endpoints))
	case "kamaji-sign":
		readDataStores(endpoints)[0].writeServerFiles(endpoints)
		return nil
	case "tenants":
		return tenants(ctx, all, *group, *many)
	case "lasting":
		if err := lasting(ctx, connect(all, *group)); err != nil {
			return []string{err.Error()}
		}
		return nil
	}
	return []string{"there is no such part"}
}

func same(endpoint string) (failures []string) {
	etcd, stop := startEtcd()
	defer stop()
	pair := pair{newSide(connect([]string{etcd}, 0)), newSide(connect([]string{endpoint}, *group))}
	for _, name := range slices.Sorted(maps.Keys(lists)) {
		if difference := pair.compare(lists[name](pair.level())); difference != "" {
			failures = append(failures, fmt.Sprintf("%s:\n%s", name, difference))
		}
	}
	for at := *seed; at < *seed+*seeds; at++ {
		if difference := pair.compare(randomRequests(at, pair.level(), 60)); difference != "" {
			failures = append(failures, fmt.Sprintf("-seed %d -seeds 1:\n%s", at, difference))
		}
	}
	return append(failures, sameOddWatches(pair)...)
}

func tryRecipes(ctx context.Context, endpoints []string) (failures []string) {
	client := connect(endpoints, *group)
	for _, name := range slices.Sorted(maps.Keys(recipes)) {
		began := time.Now()
		if err := recipes[name](ctx, client); err != nil {
			failures = append(failures, fmt.Sprintf("not so: %s: %v", name, err))
		}
		progress(name, began)
	}
	return failures
}

// progress reports a finished step. The caller takes a long silence for a hang, however slow the machine is.
func progress(step string, began time.Time) {
	fmt.Printf("%s (%v)\n", step, time.Since(began).Round(time.Millisecond))
}
