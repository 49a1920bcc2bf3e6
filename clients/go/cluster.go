// Cluster IDs. A recovery gives a cluster a new ID, and no session, watch or login may pass from one
// ID to another.

package tenure

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"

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
	// excluded has the IDs that the client never adopts: those that it has left, and unrelated ones.
	excluded []uint64
	// skipped is the ID that the last warning was about.
	skipped uint64
}

// cluster is the period during which a client uses one cluster ID.
type cluster struct {
	pin *pin
	// id is 0 until the first response; revision is the highest one seen. The pin's lock guards both.
	id       uint64
	revision int64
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
	id       uint64
	revision int64
	// executed is set if the member did not refuse the request. etcd ignores the ID in it.
	executed bool
	// lacksDescent is set if a refusal does not say that its cluster was recovered from the pinned one.
	lacksDescent bool
}

func (m *mismatch) Error() string { return fmt.Sprintf("the member is in cluster %x", m.id) }

// set starts the period of a cluster ID. The lock must be held.
func (p *pin) set(id uint64, revision int64) {
	p.current = &cluster{pin: p, id: id, revision: revision}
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
		return &mismatch{id: id, revision: header.GetRevision(), executed: true}
	}
	if id != 0 {
		k.id, k.revision = id, max(k.revision, header.GetRevision())
	}
	return nil
}

// compare reports whether another cluster is still to be judged, and whether it can then be adopted. The
// pin's lock must be held.
func (k *cluster) compare(other *mismatch) (isNew, canSucceed bool) {
	isNew = k == k.pin.current && other.id != 0 && other.id != k.id && !slices.Contains(k.pin.excluded, other.id)
	return isNew, isNew && other.revision >= k.revision
}

// resolveMismatch adopts a member's cluster if it can be the successor of the pinned one, and
// otherwise skips the member. It returns the fault of the attempt.
func (c *Client) resolveMismatch(ctx context.Context, pinned *cluster, route *route, other *mismatch) error {
	route.isSuspect.Store(true)
	c.pin.lock.Lock()
	isNew, canSucceed := pinned.compare(other)
	c.pin.lock.Unlock()

	// The decision outlasts the attempt, or a client with short timeouts would never follow a recovery.
	decided := make(chan struct{})
	if isNew {
		go func() {
			defer close(decided)
			if c.readyMember(pinned, route.member) != nil {
				c.noteBystander(pinned, other)
			} else {
				c.adopt(pinned, other)
			}
		}()
	}
	isPending := canSucceed && !await(ctx, decided, forever)

	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	if pinned != c.pin.current {
		return &fault{pinned.change.Error(), other.executed}
	}

	c.pool.leave(route, route.since.elapsed() >= redialInterval)
	text := fmt.Sprintf("%s is in cluster %x at revision %d, but this client uses cluster %x and has seen revision %d",
		route.address, other.id, other.revision, pinned.id, pinned.revision)
	if isPending {
		return &fault{text, other.executed}
	}

	text += "; restart the application if the change is intended, or else check the endpoints or restore the data"
	if c.pin.skipped != other.id {
		c.pin.skipped = other.id
		c.log(slog.LevelWarn, "endpoint skipped", "error", text)
	}
	return &unusable{&fault{text, other.executed}, route.member, ErrClusterChanged}
}

// adopt pins another cluster, if that can still be the successor of the pinned one.
func (c *Client) adopt(pinned *cluster, other *mismatch) {
	c.pin.lock.Lock()
	defer c.pin.lock.Unlock()
	// The probes of a closed client fail, whether or not its cluster serves.
	if _, canSucceed := pinned.compare(other); !canSucceed || c.pool.isClosed() {
		return
	}

	pinned.change = fmt.Errorf("%w from %x to %x", ErrClusterChanged, pinned.id, other.id)
	pinned.endLife(&LostError{pinned.change.Error()})
	c.pin.excluded = append(c.pin.excluded, pinned.id)
	c.pin.set(other.id, other.revision)
	c.log(slog.LevelWarn, "sessions and watches have ended", "error", pinned.change)
}
