package main

import (
	"fmt"
	"net/http"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	officepb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// oddHTTP has what no spelling of a message gives. Bodies that one side may refuse change no key.
func oddHTTP(d *oddDraw) []call {
	calls := d.calls(put("a", "1"), &pb.LeaseGrantRequest{ID: 1, TTL: 1000}, &officepb.CampaignRequest{Name: []byte("e"), Lease: 1})
	send := func(request httpRequest) { calls = append(calls, call{request: request}) }
	post := func(path, body string, lines int) {
		send(httpRequest{method: http.MethodPost, path: path, body: body, lines: lines})
	}
	const read = `{"key":"YQ=="}`
	for _, body := range oddBodies() {
		post("/v3/kv/range", body, 0)
	}
	for _, body := range []string{
		`{"compare":[{"key":"YQ==","version":1,"value":"MQ=="}]}`, `{"compare":[{"key":"YQ==","version":null,"value":"MQ=="}]}`,
		`{"compare":[null]}`, `{"compare":{}}`, `{"compare":null}`, `{"success":[{}]}`, `{"success":[{"request_range":null}]}`,
		`{"success":[{"request_range":{"key":"YQ=="},"request_txn":{}}]}`, `{"compare":[{"key":"YQ==","target":"value"}]}`,
	} {
		post("/v3/kv/txn", body, 0)
	}
	for _, path := range []string{
		"/v3/", "/v3/kv", "/v3/kv/nothing", "/v3/kv/range/", "/v3/kv/range/x", "/v3/KV/range", "/v3/kv/range?limit=x", "/v3/kv/%72ange",
		"/v3/kv/range:x", "/v3beta/kv/range", "/v3beta/nothing", "/v3alpha/kv/range", "/v3//kv/range", "/v3",
	} {
		post(path, read, 0)
	}
	for _, verb := range []string{"GET", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS"} {
		for _, path := range []string{"/v3/kv/range", "/v3/watch", "/v3/nothing"} {
			send(httpRequest{method: verb, path: path})
		}
	}
	for _, header := range [][2]string{
		{"Content-Type", "text/plain"}, {"Content-Type", "application/x-www-form-urlencoded"}, {"Content-Type", "application/grpc"},
		{"Accept", "text/html"}, {"Authorization", ""}, {"Authorization", "forged"}, {"Grpc-Metadata-Token", "forged"},
		{"Grpc-Metadata-Hasleader", "true"}, {"Grpc-Timeout", "20S"}, {"Grpc-Timeout", "soon"}, {"Content-Encoding", "gzip"},
		{"Expect", "100-continue"}, {"Origin", "http://localhost"},
	} {
		send(httpRequest{method: http.MethodPost, path: "/v3/kv/range", body: read, header: header})
	}
	for _, path := range gatewayPaths() {
		// An empty request of these waits, or gives a lease or a file that is the side's own.
		if !slices.Contains([]protoreflect.Name{"Watch", "Observe", "Campaign", "Lock", "LeaseGrant", "Snapshot"}, methodAt(path)) {
			post(path, "", 0)
		}
	}
	// A watch is missing, because etcd never answers it.
	for _, path := range []string{"/v3/auth/status", "/v3/lock/lock", "/v3/election/observe", "/v3/maintenance/snapshot"} {
		post(path, "{", 0)
	}
	for _, body := range []string{`{"ID":1}{"ID":2}`, "{\"ID\":1}\n{\"ID\":\"1\"}\n", `{"id":1}`, `{"ID":"x"}`} {
		post("/v3/lease/keepalive", body, 0)
	}
	post("/v3/election/observe", `{"name":"ZQ=="}`, 1)
	from := func(revision int64) string {
		return fmt.Sprintf(`{"create_request":{"key":"YQ==","prev_kv":true,"start_revision":%d}}`, revision)
	}
	post("/v3/watch", from(d.first+1), 2) // an event
	post("/v3/watch", from(1), 2)         // a compacted revision
	post("/v3/watch", from(0)+from(0), 2)
	post("/v3/watch", from(0)+`{"cancel_request":{}}`, 2)
	post("/v3/watch", `{}`+from(0), 1)
	post("/v3/watch", `{"create_request":{"key":"YQ==","filters":["NOPUT",1,7]}}`, 1)
	return calls
}

// oddBodies are for a range.
func oddBodies() []string {
	bodies := []string{
		"", " \n", "null", "[]", "1", `"a"`, "true", "}", `{"key"}`, `{"key":"YQ==",}`, `{'key':'YQ=='}`, `{key:"YQ=="}`, `{"key":"YQ==`,
		"\xef\xbb\xbf{}", "key=YQ==", `{"key":"YQ=="} x`, `{"key":"YQ=="}{"key":"Yg=="}`, `{"key":"YQ=="}{`, `[{"key":"YQ=="}]`,
		`{"Key":"YQ=="}`, `{"\u006bey":"\u0059Q=="}`, strings.Repeat("[", 20000),
	}
	for _, key := range []string{
		`"YQ"`, `"YQ="`, `"YR=="`, `"Y"`, `"YQ==\n"`, `"Y Q=="`, `"-_8="`, `"+_8="`, `"!"`, `""`, "null", "1", "[97]", "{}",
	} {
		bodies = append(bodies, `{"key":`+key+`}`)
	}
	more := func(field string, values ...string) {
		for _, value := range values {
			bodies = append(bodies, fmt.Sprintf(`{"key":"YQ==",%q:%s}`, field, value))
		}
	}
	more("limit", "1.0", "1e2", `"1e2"`, `"1.0"`, "1.5", "-0", "01", `"01"`, `"+1"`, `" 1"`, `""`, `"0x1"`, "true", "null", "[1]",
		"9223372036854775807", "9223372036854775808", `"9223372036854775808"`, "1e30")
	more("keys_only", `"true"`, "1", "null", "True")
	more("sort_order", `"descend"`, `"NOTHING"`, `"2"`, "2.0", "7", "-1", "4294967296", "null", `""`, "true")
	more("key", `"Yg=="`, "null")
	more("range_end", `"Yg==","rangeEnd":"Yw=="`)
	more("unknown", `{"a":[1,{"b":null}]}`, `"\ud800"`, "\"\xff\"", "1e999", "\"\n\"", `1,"unknown":2`,
		strings.Repeat("[", 90)+strings.Repeat("]", 90), strings.Repeat("[", 200)+strings.Repeat("]", 200))
	return bodies
}
