package main

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/rand"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// Writes messages as JSON. Each choice that the proto3 mapping leaves to a client is made at random.
type speller struct{ draw }

// spell gives a request for the gateway. The same seed gives the same choices.
func spell(request protoreflect.Message, seed int64) httpRequest {
	s := speller{draw{Rand: rand.New(rand.NewSource(seed))}}
	m := methodOf(request)
	spelt := httpRequest{method: "POST", path: m.paths[s.Intn(len(m.paths))], body: s.object(request)}
	if m.IsStreamingServer() {
		spelt.lines = 1
	}
	return spelt
}

func (s speller) object(m protoreflect.Message) string {
	var members []string
	for _, field := range fieldsOf(m) {
		name := string(field.Name())
		if s.is(2) {
			name = field.JSONName()
		}
		var value string
		switch {
		case m.Has(field) || !field.HasPresence() && s.is(4):
			value = s.field(field, m.Get(field))
		case field.ContainingOneof() == nil && s.is(8):
			value = "null"
		default:
			continue
		}
		members = append(members, fmt.Sprintf("%q:%s", name, value))
	}
	if s.is(8) {
		members = append(members, `"unknown":[{"}":"\""},1.5]`)
	}
	s.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	return "{" + strings.Join(members, string(s.of([]string{",", ", ", "\t,\r\n"}))) + "}"
}

func (s speller) field(field protoreflect.FieldDescriptor, value protoreflect.Value) string {
	if !field.IsList() {
		return s.value(field, value)
	}
	var items []string
	for at := range value.List().Len() {
		items = append(items, s.value(field, value.List().Get(at)))
	}
	return "[" + strings.Join(items, ",") + "]"
}

func (s speller) value(field protoreflect.FieldDescriptor, value protoreflect.Value) string {
	switch field.Kind() {
	case protoreflect.MessageKind:
		return s.object(value.Message())
	case protoreflect.BytesKind:
		encodings := []*base64.Encoding{base64.StdEncoding, base64.URLEncoding, base64.RawStdEncoding, base64.RawURLEncoding}
		return `"` + encodings[s.Intn(len(encodings))].EncodeToString(value.Bytes()) + `"`
	case protoreflect.StringKind:
		return asJSON(value.String())
	case protoreflect.EnumKind:
		if known := field.Enum().Values().ByNumber(value.Enum()); known != nil && s.is(2) {
			return asJSON(known.Name())
		}
	case protoreflect.Int64Kind, protoreflect.Uint64Kind:
		if s.is(2) {
			return asJSON(value.String())
		}
	}
	return value.String()
}

// asJSON sorts the members of objects.
func asJSON(value any) string {
	text, err := json.Marshal(value)
	check(err)
	return string(text)
}
