// A watcher of the registry that discards the instances, so that one process can run thousands.

package main

import (
	"context"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"
)

// The numbers of the events of WatchInstancesResponse whose first field is a revision.
const (
	snapshotEndField protowire.Number = 3
	bookmarkField    protowire.Number = 5
)

type instanceWatch struct {
	// revision is the one up to which the watcher has received everything.
	revision atomic.Int64
}

// start watches a service on a connection of its own until the context ends, and returns after the
// first snapshot. Like the libraries, it takes a new snapshot from the next member after an error.
func (w *instanceWatch) start(ctx context.Context, endpoints []string, service string) error {
	ready := make(chan struct{})
	onRevision := sync.OnceFunc(func() { close(ready) })
	go func() {
		for attempt := 0; ctx.Err() == nil; attempt++ {
			w.follow(ctx, endpoints[attempt%len(endpoints)], service, onRevision)
			_ = sleep(ctx, retryPause)
		}
	}()

	select {
	case <-ready:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// follow reads one stream until it fails.
func (w *instanceWatch) follow(ctx context.Context, address, service string, onRevision func()) {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return
	}
	defer func() { _ = connection.Close() }()

	description := &grpc.StreamDesc{ServerStreams: true}
	stream, err := connection.NewStream(ctx, description, "/tenure.v1.Registry/Watch", grpc.ForceCodec(revisionCodec{}))
	if err != nil || stream.SendMsg(firstField(firstField([]byte(service)))) != nil {
		return
	}

	for {
		var revision int64
		if stream.RecvMsg(&revision) != nil {
			return
		}
		if revision > 0 {
			w.revision.Store(revision)
			onRevision()
		}
	}
}

// firstField encodes a message that has only a string or a message with the number 1.
func firstField(content []byte) []byte {
	return protowire.AppendBytes(protowire.AppendTag(nil, 1, protowire.BytesType), content)
}

// revisionCodec sends encoded requests, and reads only the revision of a response's event.
type revisionCodec struct{}

func (revisionCodec) Name() string { return "proto" }

func (revisionCodec) Marshal(request any) ([]byte, error) { return request.([]byte), nil }

func (revisionCodec) Unmarshal(response []byte, revision any) error {
	for len(response) > 0 {
		number, _, length := protowire.ConsumeField(response)
		if length < 0 {
			return protowire.ParseError(length)
		}

		// Each tag has one byte.
		event, _ := protowire.ConsumeBytes(response[1:])
		if number >= snapshotEndField && number <= bookmarkField && len(event) > 0 {
			value, _ := protowire.ConsumeVarint(event[1:])
			*revision.(*int64) = int64(value)
		}
		response = response[length:]
	}
	return nil
}
