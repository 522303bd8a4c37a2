package main

import (
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	"k8s.io/apiextensions-apiserver/pkg/apiserver"
	"k8s.io/apiextensions-apiserver/pkg/cmd/server/options"
	generatedopenapi "k8s.io/apiextensions-apiserver/pkg/generated/openapi"
	utilnet "k8s.io/apimachinery/pkg/util/net"
	openapinamer "k8s.io/apiserver/pkg/endpoints/openapi"
	genericapiserver "k8s.io/apiserver/pkg/server"
	"k8s.io/apiserver/pkg/server/egressselector"
	"k8s.io/apiserver/pkg/util/openapi"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
)

// Between two compactions by an API server, which is five minutes by default: a revision is kept for at least that long.
const compactionInterval = 15 * time.Second

// startServer runs an API server for custom resources, and gives a client's configuration for it.
//
// It asks nobody who he is or what he may do, and needs no other API server for anything.
func startServer(ctx context.Context, endpoints []string, prefix string, isCached bool) *rest.Config {
	chosen := options.NewCustomResourceDefinitionsServerOptions(io.Discard, io.Discard)
	parts := chosen.RecommendedOptions
	parts.Authentication, parts.Authorization, parts.Admission, parts.CoreAPI = nil, nil, nil, nil
	parts.Features.EnablePriorityAndFairness = false
	parts.Etcd.EnableWatchCache = isCached
	parts.Etcd.StorageConfig.Prefix = prefix
	parts.Etcd.StorageConfig.CompactionInterval = compactionInterval
	parts.Etcd.StorageConfig.Transport.ServerList = endpoints
	parts.Etcd.StorageConfig.Transport.EgressLookup = lookup
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	parts.SecureServing.Listener = listener
	parts.SecureServing.BindPort = listener.Addr().(*net.TCPAddr).Port
	parts.SecureServing.ServerCert.CertDirectory = "" // it makes one in memory
	check(parts.SecureServing.MaybeDefaultWithSelfSignedCerts("localhost", nil, []net.IP{net.IPv4(127, 0, 0, 1)}))
	check(chosen.Complete())

	generic := genericapiserver.NewRecommendedConfig(apiserver.Codecs)
	check(chosen.ServerRunOptions.ApplyTo(&generic.Config))
	check(parts.ApplyTo(generic))
	check(chosen.APIEnablement.ApplyTo(&generic.Config, apiserver.DefaultAPIResourceConfigSource(), apiserver.Scheme))
	definitions := openapi.GetOpenAPIDefinitionsWithoutDisabledFeatures(generatedopenapi.GetOpenAPIDefinitions)
	namer := openapinamer.NewDefinitionNamer(apiserver.Scheme, scheme.Scheme)
	generic.OpenAPIConfig = genericapiserver.DefaultOpenAPIConfig(definitions, namer)
	generic.OpenAPIV3Config = genericapiserver.DefaultOpenAPIV3Config(definitions, namer)
	resources := options.NewCRDRESTOptionsGetter(*parts.Etcd, generic.ResourceTransformers, generic.StorageCompressionRules, generic.StorageObjectCountTracker)
	config := apiserver.Config{
		GenericConfig: generic,
		ExtraConfig:   apiserver.ExtraConfig{CRDRESTOptionsGetter: resources},
	}
	server, err := config.Complete().New(genericapiserver.NewEmptyDelegate())
	check(err)
	go func() {
		if err := server.GenericAPIServer.PrepareRun().RunWithContext(ctx); err != nil {
			fail("an API server ended: %v", err)
		}
	}()
	return server.GenericAPIServer.LoopbackClientConfig
}

// endpoints gives the URLs of the nodes; the host name chooses the group.
func endpoints(nodes []string, group string) (urls []string) {
	for _, node := range nodes {
		host, port, err := net.SplitHostPort(node)
		check(err)
		if group != "" {
			host = group + ".localhost"
		}
		urls = append(urls, fmt.Sprintf("http://%s:%s", host, port))
	}
	return urls
}

// lookup has the API server find names below localhost, which not every machine does.
func lookup(egressselector.NetworkContext) (utilnet.DialFunc, error) {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		if host, port, err := net.SplitHostPort(address); err == nil && strings.HasSuffix(host, ".localhost") {
			address = net.JoinHostPort("127.0.0.1", port)
		}
		return (&net.Dialer{}).DialContext(ctx, network, address)
	}, nil
}
