package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

const (
	// firstPageKeys is the size of a list's first page, when the size of the values is still unknown.
	firstPageKeys = 64
	// pageKeys and pageBytes are the limit and the target for the later pages.
	pageKeys  = 1000
	pageBytes = 2 << 20
	// listAttempts limits how often a list starts again because its revision was compacted.
	listAttempts = 5
)

// Pair is a key with its value.
type Pair struct {
	Key   string
	Value []byte
	// Revision is that of the last change, Created that at which the key was created.
	Revision, Created int64
	// Version is the number of changes since then.
	Version int64
	// Lease is the ID of the key's lease, or 0.
	Lease int64
}

// Change is one change of a key. Of a deleted key, only the key and the revision are known.
type Change struct {
	Pair
	Deleted bool
}

// KV has keys and values. It works with every etcd v3 server.
type KV struct {
	client   *Client
	compares []*etcd.Compare
	// cluster is where the compares have a meaning.
	cluster *cluster
}

// KV returns the keys and values of the cluster.
func (c *Client) KV() *KV { return &KV{client: c} }

// Get returns a key, or nil if it does not exist.
func (k *KV) Get(ctx context.Context, key string) (*Pair, error) {
	out := &etcd.RangeResponse{}
	in := &etcd.RangeRequest{Key: []byte(key)}
	err := k.client.do(ctx, call{method: "/etcdserverpb.KV/Range", in: in, out: out})
	if err != nil || len(out.GetKvs()) == 0 {
		return nil, err
	}
	pair := pairOf(out.GetKvs()[0])
	return &pair, nil
}

// List returns all keys with a prefix, in order, as of one revision.
func (k *KV) List(ctx context.Context, prefix string) ([]Pair, error) {
	pairs, _, err := k.ListWithRevision(ctx, prefix)
	return pairs, err
}

// ListWithRevision is like List, and also returns the revision. Pass that to WatchAll to get exactly the
// changes since.
func (k *KV) ListWithRevision(ctx context.Context, prefix string) ([]Pair, int64, error) {
	for attempt := 1; ; attempt++ {
		pairs, revision, err := k.list(ctx, prefix)
		if !errors.Is(err, ErrCompacted) || attempt == listAttempts {
			return pairs, revision, err
		}
	}
}

func (k *KV) list(ctx context.Context, prefix string) ([]Pair, int64, error) {
	in := &etcd.RangeRequest{Limit: firstPageKeys}
	in.Key, in.RangeEnd = span(prefix)
	var pairs []Pair
	var attempts trace
	for {
		previous := attempts.cluster
		out := &etcd.RangeResponse{}
		if err := k.client.do(ctx, call{method: "/etcdserverpb.KV/Range", in: in, out: out, trace: &attempts}); err != nil {
			return nil, 0, err
		}
		if previous != nil && previous != attempts.cluster {
			return nil, 0, fmt.Errorf("%w: %w", ErrCompacted, previous.left())
		}

		// The header has the current revision, even if an earlier one was read.
		in.Revision = cmp.Or(in.Revision, out.GetHeader().GetRevision())
		for _, found := range out.GetKvs() {
			pairs = append(pairs, pairOf(found))
		}
		if !out.GetMore() {
			return pairs, in.Revision, nil
		}

		in.Key = append([]byte(pairs[len(pairs)-1].Key), 0)
		in.Limit = min(max(in.Limit*pageBytes/int64(proto.Size(out)), 1), pageKeys)
	}
}

// PutOption is a setting of a put.
type PutOption func(*etcd.PutRequest)

// WithLease deletes the key when the lease ends.
func WithLease(id int64) PutOption { return func(put *etcd.PutRequest) { put.Lease = id } }

// Put writes a key and returns the revision.
func (k *KV) Put(ctx context.Context, key, value string, options ...PutOption) (int64, error) {
	put := OpPut(key, value, options...).request
	if len(k.compares) > 0 {
		return k.guarded(ctx, put)
	}

	in, out := put.GetRequestPut(), &etcd.PutResponse{}
	err := k.client.do(ctx, call{method: "/etcdserverpb.KV/Put", in: in, out: out, once: true})
	return out.GetHeader().GetRevision(), err
}

// PutFor writes a key that is deleted after this time, rounded up to whole seconds.
func (k *KV) PutFor(ctx context.Context, key, value string, ttl time.Duration) (int64, error) {
	in := &etcd.LeaseGrantRequest{ID: randomID(), TTL: max(roundUp(ttl, time.Second), 1)}
	out := &etcd.LeaseGrantResponse{}
	if err := k.client.do(ctx, call{method: "/etcdserverpb.Lease/LeaseGrant", in: in, out: out, once: true}); err != nil {
		return 0, err
	}
	return k.Put(ctx, key, value, WithLease(out.GetID()))
}

// Delete deletes a key and returns the revision.
func (k *KV) Delete(ctx context.Context, key string) (int64, error) {
	return k.delete(ctx, &etcd.DeleteRangeRequest{Key: []byte(key)})
}

// DeleteAll deletes all keys with a prefix.
func (k *KV) DeleteAll(ctx context.Context, prefix string) (int64, error) {
	in := &etcd.DeleteRangeRequest{}
	in.Key, in.RangeEnd = span(prefix)
	return k.delete(ctx, in)
}

func (k *KV) delete(ctx context.Context, in *etcd.DeleteRangeRequest) (int64, error) {
	if len(k.compares) > 0 {
		return k.guarded(ctx, &etcd.RequestOp{Request: &etcd.RequestOp_RequestDeleteRange{RequestDeleteRange: in}})
	}
	out := &etcd.DeleteRangeResponse{}
	err := k.client.do(ctx, call{method: "/etcdserverpb.KV/DeleteRange", in: in, out: out, once: true})
	return out.GetHeader().GetRevision(), err
}

// Create writes a key if it does not exist. It returns false if it does.
func (k *KV) Create(ctx context.Context, key, value string, options ...PutOption) (bool, error) {
	return k.Replace(ctx, key, value, 0, options...)
}

// Replace writes a key if its last change was at this revision. It returns false if it was not.
func (k *KV) Replace(ctx context.Context, key, value string, revision int64, options ...PutOption) (bool, error) {
	result, err := k.Txn(ctx, Txn{
		If:   []Condition{RevisionIs(key, Equal, revision)},
		Then: []Op{OpPut(key, value, options...)},
	})
	return result.Succeeded, err
}

func (k *KV) guarded(ctx context.Context, operation *etcd.RequestOp) (int64, error) {
	done, err := k.guard(ctx, operation)
	return done.GetHeader().GetRevision(), err
}

func (k *KV) guard(ctx context.Context, operation *etcd.RequestOp) (*etcd.TxnResponse, error) {
	in := &etcd.TxnRequest{Compare: k.compares, Success: []*etcd.RequestOp{operation}}
	out := &etcd.TxnResponse{}
	if err := k.client.do(ctx, call{method: "/etcdserverpb.KV/Txn", in: in, out: out, once: true, cluster: k.cluster}); err != nil {
		return nil, err
	}
	if !out.GetSucceeded() {
		return nil, fmt.Errorf("%w: the guard does not hold: the grant has ended; stop, and acquire again", ErrStale)
	}
	return out, nil
}

func pairOf(kv *etcd.KeyValue) Pair {
	return Pair{
		Key: string(kv.GetKey()), Value: kv.GetValue(), Revision: kv.GetModRevision(),
		Created: kv.GetCreateRevision(), Version: kv.GetVersion(), Lease: kv.GetLease(),
	}
}

// span returns the range of all keys with a prefix. A zero byte as its end stands for all keys.
func span(prefix string) (key, end []byte) {
	if prefix == "" {
		return []byte{0}, []byte{0}
	}
	end = []byte(prefix)
	for len(end) > 0 && end[len(end)-1] == 0xff {
		end = end[:len(end)-1]
	}
	if len(end) == 0 {
		return []byte(prefix), []byte{0}
	}
	end[len(end)-1]++
	return []byte(prefix), end
}
