package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"

	legacy "github.com/golang/protobuf/proto"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// These stand in a request for what each side has of its own.
const (
	ownID   uint64 = 777001 // the member that is asked
	addedID uint64 = 777002 // the member that was added last
	ownURL         = "own peer URL"
)

// A request, and how it is sent.
type call struct {
	// A message of the API, an httpRequest, or withoutLearners.
	request message
	user    string
	// The seed of its JSON. 0: the request is sent by gRPC.
	spelling int64
}

func (c call) String() string {
	switch c.request.(type) {
	case httpRequest, withoutLearners:
		return c.request.String()
	}
	request := reflected(c.request)
	text := fmt.Sprintf("%s by %q: %s", methodOf(request).Name(), c.user, shorten(stableText(request.Interface())))
	if c.spelling != 0 {
		text += "as " + spell(request, c.spelling).String()
	}
	return text
}

// stableText is for the patterns of exceptions. A message's own String varies its spaces from build to build.
func stableText(m proto.Message) string {
	return legacy.CompactTextString(protoadapt.MessageV1Of(m))
}

type httpRequest struct {
	method, path, body string
	header             [2]string
	// How many messages of a stream are read. 0: the whole response.
	lines int
}

func (r httpRequest) String() string {
	header := ""
	if r.header[0] != "" {
		header = fmt.Sprintf(" [%s: %s]", r.header[0], r.header[1])
	}
	return fmt.Sprintf("%s %s%s %s", r.method, r.path, header, shorten(r.body))
}

// One server, asked by gRPC or through its gateway. Both kinds of answer become JSON.
type probe struct {
	*side
	identity
	address string
	web     *http.Transport
}

func newProbe(endpoint string, group uint) *probe {
	web := &http.Transport{DialContext: func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) }}
	return &probe{side: plain(endpoint, group), address: name(endpoint, group), web: web}
}

// ask gives an answer as a text that must be the same on both sides. Of a stream it gives the first message.
func (p *probe) ask(c call) string {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	switch request := c.request.(type) {
	case withoutLearners:
		p.removeLearners()
		return ""
	case httpRequest:
		return p.fetch(ctx, request)
	}
	defer p.revokeStrayLease(c.user)
	request := p.personalize(reflected(c.request))
	p.asked = c.request
	if c.spelling == 0 {
		return p.comparable(methodOf(request).Name(), p.invoke(p.as(ctx, c.user), request))
	}
	spelt := spell(request, c.spelling)
	if token := p.tokens[c.user]; token != "" {
		spelt.header = [2]string{"Authorization", token}
	}
	return p.fetch(ctx, spelt)
}

// personalize gives a copy with this side's member ids and URL.
func (p *probe) personalize(request protoreflect.Message) protoreflect.Message {
	request = proto.Clone(request.Interface()).ProtoReflect()
	for _, field := range fieldsOf(request) {
		switch value := request.Get(field); {
		case field.IsList():
			if value.List().Len() == 1 && field.Kind() == protoreflect.StringKind && value.List().Get(0).String() == ownURL {
				value.List().Set(0, protoreflect.ValueOfString(p.peerURL))
			}
		case field.Kind() != protoreflect.Uint64Kind:
		case value.Uint() == ownID:
			request.Set(field, protoreflect.ValueOfUint64(p.member))
		case value.Uint() == addedID:
			request.Set(field, protoreflect.ValueOfUint64(p.added))
		}
	}
	return request
}

func (p *probe) invoke(ctx context.Context, request protoreflect.Message) (answer object) {
	m := methodOf(request)
	response := m.newResponse()
	kind := &grpc.StreamDesc{ClientStreams: m.IsStreamingClient(), ServerStreams: m.IsStreamingServer()}
	stream, err := p.connection.NewStream(ctx, kind, m.grpcPath())
	if err == nil {
		err = stream.SendMsg(protoadapt.MessageV1Of(request.Interface()))
	}
	if err == nil || err == io.EOF { // the status follows
		err = stream.RecvMsg(protoadapt.MessageV1Of(response))
	}
	if err != nil {
		return object{"code": int(status.Code(err)), "message": status.Convert(err).Message()}
	}
	text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(response)
	check(err)
	check(json.Unmarshal(text, &answer))
	return answer
}

// fetch gives the status, a content type other than JSON, and the messages of the body. It follows no redirect.
func (p *probe) fetch(ctx context.Context, r httpRequest) string {
	request, err := http.NewRequestWithContext(ctx, r.method, "http://"+p.address+r.path, strings.NewReader(r.body))
	check(err)
	if r.header[0] != "" {
		request.Header.Set(r.header[0], r.header[1])
	}
	// A server may close a connection whose request it has not read, and nothing here is sent twice.
	request.Close = true
	response, err := p.web.RoundTrip(request)
	if err != nil {
		return "no response: " + err.Error()
	}
	defer response.Body.Close()
	parts := []string{fmt.Sprint("HTTP ", response.StatusCode)}
	if kind := response.Header.Get("Content-Type"); kind != "application/json" {
		parts = append(parts, "("+kind+")")
	}
	decoder := json.NewDecoder(response.Body)
	for read := 0; r.lines == 0 || read < r.lines; read++ {
		var answer object
		if err := decoder.Decode(&answer); err == io.EOF {
			break
		} else if err != nil {
			parts = append(parts, "no JSON")
			break
		}
		parts = append(parts, p.comparable(methodAt(r.path), answer))
	}
	return strings.Join(parts, " ")
}

// comparable also keeps the token of a login.
func (p *probe) comparable(method protoreflect.Name, answer object) string {
	if token, ok := answer["token"].(string); ok {
		p.tokens[p.asked.(*pb.AuthenticateRequest).Name], answer["token"] = token, present
	}
	p.normalize(method, answer)
	return asJSON(answer)
}

// must sends a request that prepares or cleans up, and is not compared.
func must[Request, Response any](
	send func(context.Context, Request, ...grpc.CallOption) (Response, error), request Request,
) Response {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	response, err := send(ctx, request)
	check(err)
	return response
}

// begin learns what the side has of its own.
func (p *probe) begin() error {
	list := must(p.members.MemberList, &pb.MemberListRequest{Linearizable: true})
	p.identity = identity{cluster: list.Header.ClusterId, member: list.Header.MemberId}
	for _, member := range list.Members {
		p.founders = append(p.founders, fmt.Sprint(member.ID))
		if member.ID == p.member {
			p.peerURL = member.PeerURLs[0]
		}
	}
	p.authRevision = must(p.auth.AuthStatus, &pb.AuthStatusRequest{}).AuthRevision
	p.tokens = map[string]string{"forged": "forged"}
	return nil
}

// revision is 0 where the side does not tell it.
func (p *probe) revision() int64 {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	answer, _ := p.upkeep.Status(p.as(ctx, "root"), &pb.StatusRequest{})
	return answer.GetHeader().GetRevision()
}

// revokeStrayLease ends a lease whose id the server has chosen, or which would expire during the scene.
func (p *probe) revokeStrayLease(user string) {
	if p.strayLease != 0 {
		p.side.ask(by{user, &pb.LeaseRevokeRequest{ID: p.strayLease}})
		p.strayLease = 0
	}
}

func (p *probe) removeLearners() {
	for _, member := range must(p.members.MemberList, &pb.MemberListRequest{Linearizable: true}).Members {
		if !slices.Contains(p.founders, fmt.Sprint(member.ID)) {
			must(p.members.MemberRemove, &pb.MemberRemoveRequest{ID: member.ID})
		}
	}
}

// reset leaves no user, role, alarm or learner, wherever a scene has stopped.
func (p *probe) reset() (err error) {
	defer func() { // a panic would lose the differences that explain it
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%s: %v", p.address, cause)
		}
	}()
	if p.tokens["root"] != "" {
		p.side.ask(by{"root", &pb.AuthDisableRequest{}})
	}
	for _, alarm := range must(p.upkeep.Alarm, &pb.AlarmRequest{}).Alarms {
		must(p.upkeep.Alarm, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: alarm.MemberID, Alarm: alarm.Alarm})
	}
	for _, name := range must(p.auth.UserList, &pb.AuthUserListRequest{}).Users {
		must(p.auth.UserDelete, &pb.AuthUserDeleteRequest{Name: name})
	}
	for _, role := range must(p.auth.RoleList, &pb.AuthRoleListRequest{}).Roles {
		must(p.auth.RoleDelete, &pb.AuthRoleDeleteRequest{Role: role})
	}
	p.removeLearners()
	return nil
}
