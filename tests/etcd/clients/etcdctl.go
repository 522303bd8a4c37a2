package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Commands that must print what they print of an etcd, and what they read from standard input. `first` is the revision
// before them, 7b is a lease.
var sameCommands = []struct{ line, input string }{
	{"put a 1", ""},
	{"put a 2 --prev-kv", ""},
	{"put b", "from standard input"},
	{"get a", ""},
	{"get a c --sort-by=VALUE --order=DESCEND", ""},
	{"get a --prefix --keys-only", ""},
	{"get a --from-key --print-value-only --limit=1", ""},
	{"get a --from-key --count-only --write-out=fields", ""},
	{"get a --rev=first+99", ""},
	{"txn", "value(\"a\") = \"2\"\nversion(\"c\") = \"0\"\n\nput c 3\nget a\n\ndel a\n\n"},
	{"txn", "mod(\"a\") = \"0\"\n\nput c 4\n\nget c\ndel b --prev-kv\n\n"},
	{"del c --prev-kv", ""},
	{"del nothing", ""},
	{"put leased 1 --lease=7b", ""},
	{"lease grant 100", ""},
	{"lease timetolive 7b --keys", ""},
	{"lease keep-alive 7b --once", ""},
	{"lease list", ""},
	{"lease revoke 7b", ""},
	{"lease revoke 7b", ""},
	{"lease keep-alive 7b --once", ""},
	{"lease timetolive 7b", ""},
	{"compaction first+3", ""},
	{"compaction first+3", ""},
	{"get a --rev=first+2", ""},
	{"lock name sh -c true", ""},
	{"lock name echo held", ""},
	{"alarm list", ""},
	{"downgrade validate 3.4", ""},
	{"downgrade enable 3.7.1", ""},
	{"downgrade validate soon", ""},
	{"downgrade cancel", ""},
	{"endpoint health", ""},
	{"defrag", ""},
	{"auth status", ""},
	{"auth enable", ""},
	{"user add root --interactive=false", "r"},
	{"user add ann:a", ""},
	{"user add ann:a", ""},
	{"user add cert --no-password", ""},
	{"role add team", ""},
	{"role grant-permission team readwrite a", ""},
	{"role grant-permission team read b --prefix", ""},
	{"role grant-permission team write x --from-key", ""},
	{"role get team", ""},
	{"user grant-role ann team", ""},
	{"user get ann --detail", ""},
	{"auth enable", ""},
	{"get a", ""},
	{"--user=ann:wrong get a", ""},
	{"--user=cert:c get a", ""},
	{"--user=ann:a put a 1", ""},
	{"--user=ann:a get b --prefix", ""},
	{"--user=ann:a get c", ""},
	{"--user=ann:a user list", ""},
	{"--user=ann:a endpoint health", ""},
	{"--user=ann --password=a lock a true", ""},
	{"--user=ann:a watch c", ""},
	{"--user=root:r auth status", ""},
	{"--user=root:r user list", ""},
	{"--user=root:r role list", ""},
	{"--user=root:r role revoke-permission team a", ""},
	{"--user=ann:a get a", ""},
	{"--user=root:r user passwd ann --interactive=false", "b"},
	{"--user=ann:b user get ann", ""},
	{"--user=root:r user revoke-role ann team", ""},
	{"--user=root:r user delete root", ""},
	{"--user=root:r user delete ann", ""},
	{"--user=root:r user delete cert", ""},
	{"--user=root:r role delete team", ""},
	{"--user=root:r auth disable", ""},
	{"user delete root", ""},
	{"role delete root", ""},
}

// Other words, but they must succeed.
var otherCommands = []string{
	"member list", "member list --write-out=table", "endpoint status --write-out=table", "endpoint hashkv",
	"endpoint status --cluster", "endpoint health --cluster",
}

// What two clusters do not share, and the client's log.
var own = regexp.MustCompile(`[0-9a-f]{16}|"(ClusterID|MemberID|RaftTerm)" : \d+|127\.0\.0\.1:\d+|took (= )?\S+|remaining\(\d+s\)|(?m)^{"level".*\n`)

// etcdctl runs a command of etcd's own client to its end.
func etcdctl(endpoints, line, input string) (string, error) {
	defer progress("etcdctl "+line, time.Now())
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	command := start(ctx, endpoints, line)
	command.Stdin = strings.NewReader(input)
	output, err := command.CombinedOutput()
	return string(output), err
}

// start prepares this program, which is etcdctl if its first argument says so.
func start(ctx context.Context, endpoints, line string) *exec.Cmd {
	program, err := os.Executable()
	check(err)
	// The default dial timeout of two seconds includes a login, whose hash takes that long on a busy machine.
	arguments := []string{"etcdctl", "--endpoints", endpoints, "--dial-timeout=60s", "--command-timeout=60s"}
	arguments = append(arguments, strings.Fields(line)...)
	return exec.CommandContext(ctx, program, arguments...)
}

func commands(etcd, group string) (failures []string) {
	one, _, _ := strings.Cut(group, ",")
	pair := pair{newSide(connect([]string{etcd}, 0)), newSide(connect([]string{one}, 0))}
	first := pair.level()
	revision := regexp.MustCompile(`first\+\d+`)
	both(pair.etcd, pair.group, func(s *side) string { return s.ask(&pb.LeaseGrantRequest{ID: 0x7b, TTL: 1000}) })
	for _, command := range sameCommands {
		line := revision.ReplaceAllStringFunc(command.line, func(found string) string {
			later, _ := strconv.ParseInt(found[len("first+"):], 10, 64)
			return strconv.FormatInt(first+later, 10)
		})
		run := func(endpoint string) string {
			output, err := etcdctl(endpoint, line, command.input)
			return own.ReplaceAllString(fmt.Sprintf("%s%v", output, err), "…")
		}
		if want, got := both(etcd, one, run); want != got {
			failures = append(failures, fmt.Sprintf("etcdctl %s\n%s", command.line, differ(want, got)))
		}
	}
	for _, line := range otherCommands {
		if output, err := etcdctl(group, line, ""); err != nil {
			failures = append(failures, fmt.Sprintf("etcdctl %s\n%s%v", line, output, err))
		}
	}
	for name, try := range map[string]func(string) error{"elect": elect, "watch": watchCommand, "move-leader": moveLeader, "member": changeMembers} {
		if err := try(group); err != nil {
			failures = append(failures, fmt.Sprintf("etcdctl %s: %v", name, err))
		}
	}
	return failures
}

// until runs a command that does not end by itself until it prints a line, and does something once it runs.
func until(endpoints, line, wanted string, meanwhile func() error) error {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	command := start(ctx, endpoints, line)
	output, err := command.StdoutPipe()
	check(err)
	check(command.Start())
	defer command.Wait()
	defer cancel()
	if err := meanwhile(); err != nil {
		return err
	}
	var seen []string
	for lines := bufio.NewScanner(output); lines.Scan(); {
		if seen = append(seen, lines.Text()); lines.Text() == wanted {
			return nil
		}
	}
	return fmt.Errorf("%s: it does not print %q but %q", line, wanted, seen)
}

func elect(endpoints string) error {
	return until(endpoints, "elect office somebody", "somebody", func() error {
		return until(endpoints, "elect -l office", "somebody", func() error { return nil })
	})
}

func watchCommand(endpoints string) error {
	// The watch may begin after the puts, so it names its first revision.
	output, err := etcdctl(endpoints, "put unwatched value -w fields", "")
	found := regexp.MustCompile(`"Revision" : (\d+)`).FindStringSubmatch(output)
	if found == nil {
		return fmt.Errorf("no revision in %q: %v", output, err)
	}
	return until(endpoints, "watch watched --prefix --rev "+found[1], "second", func() error {
		for _, line := range []string{"put watched1 first", "put watched2 second"} {
			if output, err := etcdctl(endpoints, line, ""); err != nil {
				return fmt.Errorf("%s: %s", line, output)
			}
		}
		return nil
	})
}

// changeMembers takes the last member out of the group and adds it again, by its Raft address.
func changeMembers(endpoints string) error {
	members, err := etcdctl(endpoints, "member list", "")
	if err != nil {
		return fmt.Errorf("%s", members)
	}
	lines := strings.Split(strings.TrimSpace(members), "\n")
	last := strings.Split(lines[len(lines)-1], ", ")
	id, url := last[0], last[3]
	run := func(line string) (string, error) {
		return etcdctl(endpoints, line, "")
	}
	for _, step := range []struct{ line, wanted string }{
		{"member add new --peer-urls=" + url, "Peer URLs already exists"},
		{"member add new --peer-urls=http://127.0.0.1:1,http://127.0.0.1:2", "given member URLs are invalid"},
		{"member update 7b --peer-urls=" + url, "member not found"},
		{"member update " + id + " --peer-urls=" + url, "updated in cluster"},
		{"member remove " + id, "removed from cluster"},
	} {
		if output, _ := run(step.line); !strings.Contains(output, step.wanted) {
			return fmt.Errorf("%s: %s", step.line, output)
		}
	}
	for began := time.Now(); ; {
		output, err := run("member add new --peer-urls=" + url)
		if err == nil && strings.Contains(output, " "+id+" added ") {
			return nil
		}
		if time.Since(began) > patience {
			return fmt.Errorf("%s is not added again: %s", id, output)
		}
	}
}

// moveLeader gives the leadership to each member in turn.
func moveLeader(endpoints string) error {
	members, err := etcdctl(endpoints, "member list", "")
	if err != nil {
		return fmt.Errorf("%s", members)
	}
	for _, member := range strings.Split(strings.TrimSpace(members), "\n") {
		id, _, _ := strings.Cut(member, ",")
		number, err := strconv.ParseUint(id, 16, 64)
		check(err)
		leads := func() bool {
			status, _ := etcdctl(endpoints, "endpoint status --write-out=fields", "")
			return strings.Contains(status, fmt.Sprintf("\"Leader\" : %d\n", number))
		}
		if leads() {
			continue
		}
		output, err := etcdctl(endpoints, "move-leader "+id, "")
		if err != nil {
			return fmt.Errorf("%s: %s", id, output)
		}
		for began := time.Now(); !leads(); {
			if time.Since(began) > patience {
				return fmt.Errorf("%s does not lead", id)
			}
		}
	}
	return nil
}
