package main

import (
	"math"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/protoadapt"
	"google.golang.org/protobuf/reflect/protoreflect"
)

var (
	oddNumbers = []int64{0, 1, -1, -2, math.MinInt64, math.MaxInt64, math.MaxInt32 + 1, 9_000_000_000, 9_000_000_001}
	oddEnums   = []protoreflect.EnumNumber{-1, 5, 99, math.MaxInt32}
	// The end "\x00" is missing: see draw.clears.
	oddBytes = []string{"", "\x00\x00", "\xff\xff\xff", "a\x00", "/", "é\n\"", strings.Repeat("a", 600)}
)

// What is drawn for a scene.
type oddDraw struct {
	draw
	absent *absentMembers
	// The revisions of the compactions that were drawn.
	compactions []int64
}

func oneOf[T any](d *oddDraw, choices ...T) T { return choices[d.Intn(len(choices))] }

// calls sends two requests in five through the gateway, each in a spelling of its own.
func (d *oddDraw) calls(requests ...message) (calls []call) {
	for _, request := range requests {
		next := call{request: request}
		if sent, ok := request.(by); ok {
			next = call{request: sent.message, user: sent.user}
		}
		if compaction, ok := next.request.(*pb.CompactionRequest); ok {
			d.compactions = append(d.compactions, compaction.Revision)
		}
		if d.Intn(5) < 2 {
			next.spelling = 1 + d.Int63n(1<<20)
		}
		calls = append(calls, next)
	}
	return calls
}

func reflected(request message) protoreflect.Message {
	return protoadapt.MessageV2Of(request.(protoadapt.MessageV1)).ProtoReflect()
}

// fieldsOf gives the fields in the order of their declaration. The order of Message.Range is not repeatable.
func fieldsOf(m protoreflect.Message) (fields []protoreflect.FieldDescriptor) {
	for at := range m.Descriptor().Fields().Len() {
		fields = append(fields, m.Descriptor().Fields().Get(at))
	}
	return fields
}

// spoil gives one field of a request an odd value, at any depth.
func (d *oddDraw) spoil(request message) { d.spoilField(reflected(request)) }

func (d *oddDraw) spoilField(m protoreflect.Message) {
	fields := slices.DeleteFunc(fieldsOf(m), func(field protoreflect.FieldDescriptor) bool {
		return field.Kind() == protoreflect.BoolKind || field.ContainingOneof() != nil && !m.Has(field)
	})
	if len(fields) == 0 {
		return
	}
	switch field := oneOf(d, fields...); {
	case field.IsList():
		d.spoilList(field, m.Mutable(field).List())
	case field.Kind() != protoreflect.MessageKind:
		m.Set(field, d.oddValue(field))
	case d.is(10):
		m.Clear(field)
	default:
		d.spoilField(m.Mutable(field).Message())
	}
}

// spoilList adds an unknown enum value, repeats an item up to etcd's limit or beyond it, or spoils an item.
func (d *oddDraw) spoilList(field protoreflect.FieldDescriptor, list protoreflect.List) {
	switch {
	case field.Kind() != protoreflect.MessageKind:
		list.Append(protoreflect.ValueOfEnum(oneOf(d, oddEnums[1:]...))) // etcd's stubs cannot encode a negative item
	case list.Len() == 0:
		list.AppendMutable()
	case d.is(4):
		item := list.Get(d.Intn(list.Len()))
		for length := oneOf(d, list.Len()+1, list.Len()+1, 127, 128, 129); list.Len() < length; {
			list.Append(item)
		}
	default:
		d.spoilField(list.Get(d.Intn(list.Len())).Message())
	}
}

func (d *oddDraw) oddValue(field protoreflect.FieldDescriptor) protoreflect.Value {
	switch field.Kind() {
	case protoreflect.Int64Kind:
		return protoreflect.ValueOfInt64(oneOf(d, oddNumbers...))
	case protoreflect.EnumKind:
		return protoreflect.ValueOfEnum(oneOf(d, oddEnums...))
	case protoreflect.BytesKind:
		return protoreflect.ValueOfBytes(d.of(oddBytes))
	}
	panic("no odd value for " + field.FullName())
}
