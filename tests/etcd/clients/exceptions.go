package main

import (
	"fmt"
	"regexp"
	"strings"
)

// An accepted difference. It applies if the call and both answers match its regular expressions. The matched parts of
// the answers are then left out, and the rest must still be equal.
type exception struct {
	call, etcd, group string
	reason            string
}

// Parts of the expressions.
const (
	anyStatus = `^(HTTP \d+ )?`
	succeeded = `^(HTTP 200 )?{.*"header":.*`
	invalid   = `^HTTP 400 {"code":3,"message":.*`
	badJSON   = `^HTTP 400 {"code":3,"message":"multiraft: the request's JSON is invalid: `
	tooLong   = `^(HTTP 429 )?{"code":8,"message":"grpc: received message larger than max .*`
	badURLs   = `^(HTTP 400 )?{"code":3,"message":"etcdserver: given member URLs are invalid"}`
	rangeBody = `^POST /v3/kv/range {"key":`
	// In the group's expression: one more than the number that etcd's expression has captured.
	nextNumber = "<next>"
	fullHeader = `"header":{"cluster_id":"own","member_id":"own","raft_term":"present"`
)

var exceptions = []exception{
	// Limits
	{
		`^Range by "": key:"vvv`, tooLong, succeeded,
		"A message may have 4 MiB, and 2 MiB in etcd.",
	},
	{
		`^Put by "": key:"k" value:"vvv`, tooLong, `^{"code":3,"message":"etcdserver: request is too large"}`,
		"A write of 2 to 4 MiB is refused by the limit of a write, which is etcd's.",
	},
	{
		`^Put by "": key:"k" value:"vvv`, `"grpc: received message larger than max .*`,
		`"(multiraft: the request has more than|grpc: received message larger than max) .*`,
		"The error for a message that is too long names another limit.",
	},
	{
		`^Txn by "": (success:<request_txn:<){33}|"unknown":\[{200}`, succeeded + `|.*too many operations in txn request"}`,
		badJSON + `it is nested more than 100 levels deep"}`,
		"JSON may be 100 levels deep, which holds 32 nested transactions. The limit bounds the parser's stack.",
	},
	{
		`^Txn by "": (success:<request_txn:<){40}`, succeeded + `|.*too many operations in txn request"}`,
		`^{"code":13,"message":"failed to decode Protobuf message: .*recursion limit reached"}`,
		"Protobuf may be 100 levels deep, which holds about 49 nested transactions. The limit bounds the decoder's stack.",
	},

	// Ranges
	{
		`^(Range|Txn) .*keys_only:true`, `^|"lease":"-?\d+",`, `"lease":"-?\d+",`,
		"A keys-only range has the leases of its keys. etcd 3.7 serves it from an index without them.",
	},

	// Errors
	{
		`^(Lock|Unlock|Campaign|Proclaim|Leader|Resign) |^POST /v3/(lock|election)/`, `^(HTTP 500 )?{"code":2,`, anyStatus + `{"code":\d+,`,
		"etcd loses the status code of a lock or election error.",
	},
	{
		`^LeaseGrant .* TTL:(9000000001|9223372036854775807) `,
		anyStatus + `{"code":\d+,"message":"etcdserver: (corrupt cluster|mvcc: database space exceeded|invalid auth token|user name is empty)"}`,
		anyStatus + `{"code":11,"message":"etcdserver: too large lease TTL"}`,
		"A TTL is checked before the request enters the log. etcd reports an alarm or a bad token first.",
	},
	{
		`^UserChangePassword .* name:"(dora|nobody)" hashedPassword:"not base64"`, succeeded + `|.*user name not found"}`,
		anyStatus + `{"code":2,"message":"auth: authentication failed, password was given for no password user"}`,
		"A hash that is not base64 is refused before the user is looked up. etcd ignores it if the user has no password.",
	},
	{
		`^MemberAdd by "(forged|ann|)": (as |$)`, badURLs,
		anyStatus + `{"code":\d+,"message":"etcdserver: (invalid auth token|user name is empty|permission denied)"}`,
		"MemberAdd checks the caller before the URL.",
	},
	{
		`^HashKV .* revision:-`, `"hash_revision":"-\d+"`, `"hash_revision":"\d+"`,
		"A negative revision means the current one, as in a range. etcd hashes no key and echoes the number.",
	},

	// Elections
	{
		`^Proclaim .* key:"forged/1" rev:\d+ lease:99 `, anyStatus + `{"code":2,"message":"etcdserver: requested lease not found"}`, succeeded,
		"Proclaim keeps the lease of the key. etcd attaches the lease that the request names.",
	},
	{
		`^Proclaim .* key:"forged/2" lease:1 `, succeeded, anyStatus + `{"code":3,"message":"etcdserver: key not found"}`,
		"Proclaim never creates a key. etcd does so for the revision 0, without a campaign.",
	},

	// Headers
	{
		`^Campaign `, `"revision":"(\d+)"`, `"revision":"` + nextNumber + `"`,
		"A campaign that changes the value of its key reports the revision of that write. etcd reports the one before.",
	},
	{
		`^(Defragment|MoveLeader) |^POST /v3/maintenance/defragment $`, `{}$`, `{` + fullHeader + `}}$`,
		"etcd leaves out the header that the API defines for these responses.",
	},
	{
		`^Snapshot `, `"blob":"present",`, `"blob":"present","header":{"revision":"\d+"},`,
		"A snapshot's header has its revision, as the API defines. etcd leaves the header out.",
	},
	{
		`^POST /v3/watch .*"start_revision":1}`, `"present"}}}$`, `"present","revision":"\d+"}}}$`,
		"The cancellation of a compacted watcher has the current revision. etcd leaves it out.",
	},

	// Members
	{
		`^MemberAdd `, anyStatus + `{"code":9,"message":"etcdserver: too many learner members in cluster"}`, succeeded,
		"A group may have several learners. etcd's --max-learners is 1 by default.",
	},
	{
		`^MemberAdd by "": peerURLs:"http://[\d.:]+" peerURLs:"http://`, succeeded, badURLs,
		"A member has one peer address.",
	},
	{
		`^MemberAdd by "": peerURLs:"(https://[\d.:]+|http://[\d.:]+\?a=b)"`, `"https?:|\?a=b`, `"http:`,
		"A member stores a host and a port. Its listed URL has the scheme of the node's transport.",
	},
	{
		`^MemberAdd by "": peerURLs:"http://[\d.:]+/" `, badURLs, succeeded,
		"A peer URL may end with a slash.",
	},

	// The gateway
	{
		`\[Origin: `, succeeded, `^HTTP 403 .*takes no requests from web pages.*`,
		"A foreign web page must not use the gateway through a browser.",
	},
	{
		`^OPTIONS `, `^HTTP 200 \(\)$`, `^HTTP (501|404) .*`,
		"The gateway answers no CORS preflight, because it serves no web pages.",
	},
	{
		`^POST /v3/`, `^HTTP 400 {"code":3,"message":"(proto:|invalid character|unexpected EOF|exceeded max depth).*`, badJSON + `.*`,
		"The text of a JSON error is the parser's own. The status and the code are equal.",
	},
	{
		`^POST /v3/(election/observe|maintenance/snapshot) {$`, invalid, `^HTTP 400 {"error":{"code":3,.*`,
		"Every error of a streaming call is inside an object named error. etcd sends this one bare.",
	},
	{
		`^POST /v3/lease/keepalive {"ID":"x"}`, `^HTTP 200 \(\)$`, `^HTTP 400 {"error":{"code":3,.*`,
		"Invalid JSON in a stream gets an error. etcd only logs it.",
	},
	{
		`^POST /v3/lease/keepalive $`, ` \(\)$`, `$`,
		"An empty response also has the content type of JSON.",
	},
	{
		rangeBody + `"YQ=="}( x|{)`, succeeded, invalid,
		"Bytes after the request are refused. etcd ignores them, and so would drop a second request silently.",
	},
	{
		rangeBody + `"YQ==","(limit":"(1e2|1\.0)"|sort_order":2\.0)}`, succeeded, badJSON + `.*`,
		"An integer in a string, and an enum number, must have no fraction or exponent.",
	},
	{
		rangeBody + `("YQ="|"YQ==",("limit":"(01|\+1)"|"key":.*|"range_end":.*"rangeEnd":.*|"unknown":"(\\ud800|\x{FFFD})"))}`, invalid, succeeded,
		"The parser accepts partial base64 padding, a leading 0 or +, a repeated field, and bad Unicode in an unknown field.",
	},
	{
		`\[Grpc-Timeout: soon\]`, invalid, succeeded,
		"A malformed timeout is ignored, as in a gRPC call.",
	},
	{
		`^POST /v3alpha/`, `\(text/plain; charset=utf-8\) no JSON$`, `\(\)$`,
		"The 404 of a path outside the gateway has no body.",
	},
	{
		`^POST /v3(//kv/range|/kv/%72ange)? `, `^HTTP 307 \(\)$|` + succeeded, `^HTTP 404 .*`,
		"A path must be exact. The gateway neither redirects nor decodes it.",
	},
}

// withoutExceptions gives both answers without their accepted differences.
func withoutExceptions(call, want, got string) (string, string) {
	for _, e := range exceptions {
		if !regexp.MustCompile(e.call).MatchString(call) {
			continue
		}
		etcd := regexp.MustCompile(e.etcd)
		match := etcd.FindStringSubmatch(want)
		if want == got || match == nil {
			continue
		}
		next := fmt.Sprint(number(match[len(match)-1]) + 1)
		if group := regexp.MustCompile(strings.ReplaceAll(e.group, nextNumber, next)); group.MatchString(got) {
			want, got = etcd.ReplaceAllString(want, ""), group.ReplaceAllString(got, "")
		}
	}
	return want, got
}
