package main

import (
	"slices"
	"sync"

	"google.golang.org/genproto/googleapis/api/annotations"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// A method of the API, as etcd's own descriptors have it.
type method struct {
	protoreflect.MethodDescriptor
	// Its paths at the gateway.
	paths []string
}

var methods = sync.OnceValue(func() (all []method) {
	for _, name := range []protoreflect.FullName{
		"etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease", "etcdserverpb.Cluster", "etcdserverpb.Maintenance",
		"etcdserverpb.Auth", "v3lockpb.Lock", "v3electionpb.Election",
	} {
		service, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
		check(err)
		list := service.(protoreflect.ServiceDescriptor).Methods()
		for at := range list.Len() {
			rule := proto.GetExtension(list.Get(at).Options(), annotations.E_Http).(*annotations.HttpRule)
			var paths []string
			for _, binding := range append([]*annotations.HttpRule{rule}, rule.GetAdditionalBindings()...) {
				if binding != nil { // RangeStream has no path
					paths = append(paths, binding.GetPost())
				}
			}
			all = append(all, method{list.Get(at), paths})
		}
	}
	return all
})

// methodOf gives the first method that takes a request: Leader, not Observe.
func methodOf(request protoreflect.Message) method {
	takes := func(m method) bool { return m.Input().FullName() == request.Descriptor().FullName() }
	return methods()[slices.IndexFunc(methods(), takes)]
}

// methodAt gives the name of the method at a path of the gateway, or nothing.
func methodAt(path string) protoreflect.Name {
	for _, m := range methods() {
		if slices.Contains(m.paths, path) {
			return m.Name()
		}
	}
	return ""
}

func gatewayPaths() (paths []string) {
	for _, m := range methods() {
		paths = append(paths, m.paths...)
	}
	return paths
}

func (m method) grpcPath() string {
	return "/" + string(m.Parent().FullName()) + "/" + string(m.Name())
}

func (m method) newResponse() proto.Message {
	kind, err := protoregistry.GlobalTypes.FindMessageByName(m.Output().FullName())
	check(err)
	return kind.New().Interface()
}
