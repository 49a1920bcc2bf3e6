// Cluster IDs. A recovery gives a cluster a new ID, and no session, watch or login may pass from one
// ID to another.

package tenure

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
)

const clusterIDKey = "tenure-cluster-id"

// portableMethods depend on no earlier state, so their calls are repeated after a change of cluster.
var portableMethods = []string{
	"/etcdserverpb.KV/Range", "/etcdserverpb.Lease/LeaseGrant", "/tenure.v1.Sessions/Open",
	"/tenure.v1.Locks/Inspect", "/tenure.v1.Locks/CheckToken", "/tenure.v1.Jobs/Check", "/tenure.v1.Jobs/Inspect",
	"/tenure.v1.Elections/Leader", "/tenure.v1.Elections/History",
	"/tenure.v1.Registry/Register", "/tenure.v1.Registry/Deregister",
}

// pin is the choice of the cluster whose responses a client accepts.
type pin struct {
	lock    sync.Mutex
	current *cluster
	// replaced has the clusters that a pinned one has replaced, and bystanders those that have served beside one.
	replaced, bystanders map[uint64]bool
	// isWatching is set while rounds of probes look at other clusters.
	isWatching bool
	// inquire is called in the background after the first response of each cluster.
	inquire func(*cluster)
	// skipped is the ID that the last warning was about.
	skipped uint64
}

// cluster is the period during which a client uses one cluster ID.
type cluster struct {
	pin *pin
	// id is 0 until the first response; revision is the highest one seen. The pin's lock guards both.
	id       uint64
	revision int64
	// The same lock guards the number of responses, the longest TTL of a session, and the error that tells
	// why no endpoint has been of use for a minute.
	responses uint64
	ttl       time.Duration
	stranded  error
	// ignorers has the other clusters that have executed a request since this one's last response.
	ignorers map[*member]*mismatch
	// Until refilledAt, instances may not have followed from an unrelated cluster yet.
	refilledAt moment
	// text caches the ID for demand, under the same lock.
	text string
	// token is nil while a login is due, and authDisabled if the cluster has no authentication.
	token atomic.Pointer[string]
	// nextComparison is when the other addresses may be probed again. check is the running check of whether
	// the cluster serves, or nil. The pin's lock guards both.
	nextComparison moment
	check          *servingCheck
	// life is the parent of all sessions. It ends with a LostError after change has been set.
	life    context.Context
	endLife context.CancelCauseFunc
	change  error
}

// mismatch reports that a member is not in the pinned cluster.
type mismatch struct {
	id uint64
	// executed is set if the member did not refuse the request. etcd ignores the ID in it.
	executed bool
	// isSuccessor is set if a refusal says that its cluster replaces the pinned one.
	isSuccessor bool
}

func (m *mismatch) Error() string { return fmt.Sprintf("the member is in cluster %x", m.id) }

// set starts the period of a cluster ID. The lock must be held.
func (p *pin) set(id uint64) {
	p.current = &cluster{pin: p, id: id, ignorers: map[*member]*mismatch{}}
	p.current.life, p.current.endLife = context.WithCancelCause(context.Background())
}

func (p *pin) get() *cluster {
	p.lock.Lock()
	defer p.lock.Unlock()
	return p.current
}

// left returns ErrClusterChanged with both IDs if the client has left the cluster.
func (k *cluster) left() error {
	if k.life.Err() == nil {
		return nil
	}
	return k.change
}

// demand returns the ID as the value of clusterIDKey, or "" if it is unknown.
func (k *cluster) demand() string {
	k.pin.lock.Lock()
	defer k.pin.lock.Unlock()

	if k.text == "" && k.id != 0 {
		k.text = strconv.FormatUint(k.id, 16)
	}
	return k.text
}

// highestRevision returns the highest revision that any response has had.
func (k *cluster) highestRevision() int64 {
	k.pin.lock.Lock()
	defer k.pin.lock.Unlock()
	return k.revision
}

func headerOf(response any) *etcd.ResponseHeader {
	return response.(interface{ GetHeader() *etcd.ResponseHeader }).GetHeader()
}

// accept records the header of a response, or returns a mismatch if the response must be discarded.
func (k *cluster) accept(response any) error {
	header := headerOf(response)
	id := header.GetClusterId()

	k.pin.lock.Lock()
	defer k.pin.lock.Unlock()
	if k != k.pin.current || id != 0 && k.id != 0 && id != k.id {
		return &mismatch{id: id, executed: true}
	}
	if id != 0 {
		k.id, k.revision, k.stranded = id, max(k.revision, header.GetRevision()), nil
		clear(k.ignorers)
		if k.responses++; k.responses == 1 {
			go k.pin.inquire(k)
		}
	}
	return nil
}

// recordSession notes the TTL of a new session.
func (k *cluster) recordSession(ttl time.Duration) {
	k.pin.lock.Lock()
	defer k.pin.lock.Unlock()
	k.ttl = max(k.ttl, ttl)
}

// strandedError returns the error that ends loops, once no endpoint has been of use for a minute.
func (p *pin) strandedError() error {
	p.lock.Lock()
	defer p.lock.Unlock()
	return p.current.stranded
}

// recordBystanders notes clusters that have responded while the pinned one served.
func (p *pin) recordBystanders(ids ...uint64) {
	p.lock.Lock()
	defer p.lock.Unlock()
	for _, id := range ids {
		p.bystanders[id] = true
	}
}
