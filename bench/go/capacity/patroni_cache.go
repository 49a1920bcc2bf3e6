// A Patroni node's copy of its cluster's keys: one read of the prefix, then one watch.

package main

import (
	"context"
	"encoding/json"
	"maps"
	"sync"
	"time"
)

// revisions has the revision of each key's last change.
type revisions map[string]int64

type keyValue struct {
	Key      []byte
	Revision int64 `json:"mod_revision,string"`
}

type watchMessage struct {
	Error  json.RawMessage
	Result struct {
		Canceled bool
		Events   []struct {
			Type string
			KV   keyValue
		}
	}
}

type cache struct {
	lock sync.Mutex
	keys revisions
	// stream is the connection of the latest watch, or nil.
	stream *connection
}

// prefixRange returns the range of a prefix that ends with a slash.
func prefixRange(prefix string) object {
	return object{"key": []byte(prefix), "range_end": []byte(prefix[:len(prefix)-1] + "0")}
}

// load reads all keys, and returns the revision of the read.
func (c *cache) load(ctx context.Context, link *gateway, prefix string) (string, error) {
	request := prefixRange(prefix)
	request["serializable"] = true
	var response struct {
		Header struct{ Revision string }
		KVs    []keyValue
	}
	if err := link.call(ctx, "/v3/kv/range", request, &response); err != nil {
		return "", err
	}

	c.lock.Lock()
	defer c.lock.Unlock()
	c.keys = revisions{}
	for _, kv := range response.KVs {
		c.keys[string(kv.Key)] = kv.Revision
	}
	return response.Header.Revision, nil
}

// follow watches from a revision on. As in Patroni, a broken watch is followed by a new read at once,
// and a failed read by another one after a second.
func (c *cache) follow(ctx context.Context, link *gateway, prefix, revision string) {
	for ctx.Err() == nil {
		c.watch(ctx, link.address(), prefix, revision)

		var err error
		revision, err = c.load(ctx, link, prefix)
		for err != nil && sleep(ctx, time.Second) == nil {
			revision, err = c.load(ctx, link, prefix)
		}
	}
}

// watch applies events until the stream ends.
func (c *cache) watch(ctx context.Context, address, prefix, revision string) {
	stream, err := dial(address, time.Now().Add(retryTimeout))
	if err != nil {
		return
	}
	defer stream.Close()
	defer context.AfterFunc(ctx, func() { _ = stream.Close() })()

	c.lock.Lock()
	c.stream = stream
	c.lock.Unlock()

	request := prefixRange(prefix)
	request["start_revision"], request["filters"] = revision, []string{}
	body, err := stream.send("/v3/watch", object{"create_request": request})
	if err != nil {
		return
	}

	for messages := json.NewDecoder(body); ; {
		var message watchMessage
		if messages.Decode(&message) != nil || message.Error != nil || message.Result.Canceled {
			return
		}
		c.apply(message)
	}
}

func (c *cache) apply(message watchMessage) {

	c.lock.Lock()
	defer c.lock.Unlock()
	for _, event := range message.Result.Events {
		if event.Type == "DELETE" {
			delete(c.keys, string(event.KV.Key))
		} else {
			c.keys[string(event.KV.Key)] = event.KV.Revision
		}
	}
}

// interrupt ends the current watch.
func (c *cache) interrupt() {
	c.lock.Lock()
	defer c.lock.Unlock()
	if c.stream != nil {
		_ = c.stream.Close()
	}
}

func (c *cache) equals(stored revisions) bool {
	c.lock.Lock()
	defer c.lock.Unlock()
	return maps.Equal(c.keys, stored)
}
