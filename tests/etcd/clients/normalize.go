package main

import (
	"encoding/base64"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// An object of JSON.
type object = map[string]any

// Stands for a value that two clusters need not have in common.
const present = "present"

// The end of the key of a lock whose lease the server has chosen.
var chosenLease = regexp.MustCompile(`^lock0/([0-9a-f]+)$`)

// What one side has of its own. Its answers get names in place of these values.
type identity struct {
	cluster, member, added uint64
	peerURL                string
	// The ids of the members when the scene began.
	founders []string
	// The highest term so far. An election may raise it at any time.
	term         uint64
	authRevision uint64

	// The request that is being answered, and a lease that it has made and that must not stay.
	asked      message
	strayLease int64
}

// normalize replaces what two clusters cannot have in common. A value that is absent or wrong stays as it is.
func (i *identity) normalize(method protoreflect.Name, answer object) {
	if result, ok := answer["result"].(object); ok {
		answer = result
	}
	i.normalizeHeaders(answer)
	switch method {
	case "LeaseGrant":
		if grant, ok := i.asked.(*pb.LeaseGrantRequest); ok && answer["ID"] != nil && (grant.ID == 0 || grant.TTL < 1000) {
			i.strayLease = number(answer["ID"])
			if grant.ID == 0 && i.strayLease > 0 {
				answer["ID"] = present
			}
		}
	case "LeaseTimeToLive", "LeaseKeepAlive":
		if left := number(answer["TTL"]); left > 500 {
			answer["TTL"] = fmt.Sprint("about ", (left+500)/1000*1000)
		}
		sortList(answer, "keys")
	case "LeaseLeases":
		sortList(answer, "leases")
	case "Lock":
		i.normalizeLock(answer)
	case "Campaign":
		leader, _ := answer["leader"].(object)
		i.normalizeLock(leader)
	case "Alarm":
		for _, alarm := range objects(answer["alarms"]) {
			replace(alarm, "memberID", i.member, "own")
		}
		sortList(answer, "alarms")
	case "Status":
		hide(answer, "version", "storageVersion", "dbSize", "dbSizeInUse", "dbSizeQuota", "leader", "raftIndex", "raftTerm", "raftAppliedIndex")
		errors, _ := answer["errors"].([]any)
		for at := range errors {
			words := strings.Join(strings.Fields(fmt.Sprint(errors[at])), " ") // Go varies the spaces
			errors[at] = strings.Replace(words, fmt.Sprintf("memberID:%d ", i.member), "memberID:own ", 1)
		}
		sortList(answer, "errors")
	case "Hash", "HashKV":
		hide(answer, "hash")
	case "Snapshot":
		hide(answer, "blob", "version")
		delete(answer, "remaining_bytes") // a small file has one part
	case "AuthStatus":
		if revision := answer["authRevision"]; revision != nil {
			answer["authRevision"] = fmt.Sprint("+", number(revision)-int64(i.authRevision))
		}
	case "MemberAdd", "MemberRemove", "MemberUpdate", "MemberList", "MemberPromote":
		i.normalizeMembers(answer)
	}
}

// normalizeHeaders also finds the headers inside a transaction's response.
func (i *identity) normalizeHeaders(value any) {
	switch value := value.(type) {
	case []any:
		for _, item := range value {
			i.normalizeHeaders(item)
		}
	case object:
		if header, ok := value["header"].(object); ok {
			replace(header, "cluster_id", i.cluster, "own")
			replace(header, "member_id", i.member, "own")
			if term := uint64(number(header["raft_term"])); term >= max(1, i.term) {
				i.term, header["raft_term"] = term, present
			}
		}
		for _, inner := range value {
			i.normalizeHeaders(inner)
		}
	}
}

func (i *identity) normalizeLock(lock object) {
	encoded, _ := lock["key"].(string)
	key, _ := base64.StdEncoding.DecodeString(encoded)
	if match := chosenLease.FindSubmatch(key); match != nil {
		i.strayLease, _ = strconv.ParseInt(string(match[1]), 16, 64)
		if i.strayLease != 0 {
			lock["key"] = present
			replace(lock, "lease", uint64(i.strayLease), present)
		}
	}
}

// normalizeMembers lists the founders as one, if they have the same fields: the etcd has one member.
func (i *identity) normalizeMembers(answer object) {
	if added, ok := answer["member"].(object); ok {
		i.added, _ = strconv.ParseUint(fmt.Sprint(added["ID"]), 10, 64)
		replace(added, "ID", i.added, "added")
	}
	var members []any
	founders := 0
	for _, member := range objects(answer["members"]) {
		if slices.Contains(i.founders, fmt.Sprint(member["ID"])) {
			founders++
			hide(member, "ID", "name", "peerURLs", "clientURLs")
		} else if !replace(member, "ID", i.added, "added") {
			hide(member, "ID")
		}
		if member["ID"] != present || !slices.ContainsFunc(members, func(other any) bool { return asJSON(other) == asJSON(member) }) {
			members = append(members, member)
		}
	}
	if members != nil {
		answer["members"] = members
		sortList(answer, "members")
		if founders != len(i.founders) {
			answer["missing members"] = len(i.founders) - founders
		}
	}
}

// number reads a 64-bit number, which JSON has as a string. Anything else gives 0.
func number(value any) int64 {
	text, _ := value.(string)
	parsed, _ := strconv.ParseInt(text, 10, 64)
	return parsed
}

func objects(list any) (all []object) {
	items, _ := list.([]any)
	for _, item := range items {
		all = append(all, item.(object))
	}
	return all
}

// replace gives a field a name if it has the expected value.
func replace(in object, field string, expected uint64, name string) bool {
	isExpected := in[field] == strconv.FormatUint(expected, 10)
	if isExpected {
		in[field] = name
	}
	return isExpected
}

func hide(in object, fields ...string) {
	for _, field := range fields {
		if in[field] != nil {
			in[field] = present
		}
	}
}

// sortList is for a list that etcd takes from a map.
func sortList(in object, field string) {
	items, _ := in[field].([]any)
	slices.SortFunc(items, func(a, b any) int { return strings.Compare(asJSON(a), asJSON(b)) })
}
