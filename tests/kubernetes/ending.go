package main

import (
	"context"
	"fmt"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
	"k8s.io/client-go/kubernetes/scheme"
)

// ending stores events that end by themselves, as the API servers for all other resources do it. That for custom
// resources has none, so this asks the storage layer of all of them.
func ending(ctx context.Context, endpoints []string, prefix string) string {
	const (
		events  = 100
		seconds = 5
	)
	store, stop := eventStore(endpoints, prefix)
	defer stop()
	began := time.Now()
	for at := range events {
		event := &corev1.Event{Reason: "Tested"}
		event.Name = fmt.Sprintf("event%d", at)
		check(store.Create(ctx, "/events/"+event.Name, event, &corev1.Event{}, seconds))
	}
	created := time.Since(began)
	for time.Since(began) < patience {
		var found corev1.EventList
		everything := storage.ListOptions{Predicate: storage.Everything, Recursive: true}
		check(store.GetList(ctx, "/events/", everything, &found))
		passed := time.Since(began)
		if passed < seconds*time.Second && len(found.Items) != events {
			fail("of %d events for %d s %d are left after %v", events, seconds, len(found.Items), passed)
		}
		if len(found.Items) == 0 {
			return fmt.Sprintf("%d events for %d s created within %v, all gone after %v", events, seconds,
				created.Round(time.Millisecond), passed.Round(100*time.Millisecond))
		}
		time.Sleep(100 * time.Millisecond)
	}
	fail("events do not end")
	return "they stay"
}

func eventStore(endpoints []string, prefix string) (storage.Interface, factory.DestroyFunc) {
	format, _ := runtime.SerializerInfoForMediaType(scheme.Codecs.SupportedMediaTypes(), runtime.ContentTypeProtobuf)
	version := corev1.SchemeGroupVersion
	codec := scheme.Codecs.CodecForVersions(format.Serializer, scheme.Codecs.UniversalDeserializer(), version, version)
	config := storagebackend.NewDefaultConfig(prefix, codec)
	config.Transport.ServerList, config.Transport.EgressLookup = endpoints, lookup
	config.CompactionInterval = compactionInterval // as the servers: they are one
	store, stop, err := factory.Create(*config.ForResource(schema.GroupResource{Resource: "events"}),
		func() runtime.Object { return &corev1.Event{} }, func() runtime.Object { return &corev1.EventList{} }, nil, "/events")
	check(err)
	return store, stop
}
