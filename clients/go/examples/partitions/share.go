// Membership of a worker, and its share of the partitions.

package main

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	mathrand "math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	tenure "example.org/tenure.git/clients/go"
)

// partitionsMax is the limit for the number of partitions.
const partitionsMax = 256

// Variables, so that tests can shorten them.
var (
	// surplusDelay is how long a worker keeps more than its quota, so that rolling restarts move less.
	surplusDelay = 3 * time.Second
	// recheckInterval is the time between two rounds of balancing if no watch reports a change.
	recheckInterval = time.Second
)

var errOtherCount = errors.New("the number of partitions differs")

// workFunc serves one partition until its context ends.
type workFunc func(ctx context.Context, partition int, held *tenure.Locked) error

// share calls work for this worker's part of the partitions 0 to count-1. It outlasts outages and lost
// sessions, and returns nil once ctx has ended and all calls of work have returned. It fails if other
// workers have another count, if the server refuses the name or the user, or if the client is closed.
func share(ctx context.Context, db *tenure.Client, name string, count int, work workFunc) error {
	if count < 1 || count > partitionsMax {
		return fmt.Errorf("the number of partitions must be between 1 and %d, got %d", partitionsMax, count)
	}

	w := &worker{db: db, name: name, count: count, work: work, changed: make(chan struct{}, 1)}
	defer w.running.Wait()

	for {
		err := w.serveSession(ctx)
		if ctx.Err() != nil {
			return nil
		}
		if isPermanent(err) {
			return fmt.Errorf("cannot share %s: %w", name, err)
		}

		slog.Warn("joining again", "name", name, "error", err)
		sleep(ctx, recheckInterval)
	}
}

// worker is one call of share.
type worker struct {
	db    *tenure.Client
	name  string
	count int
	work  workFunc
	// changed asks for a round of balancing.
	changed chan struct{}
	// running counts the goroutines of all sessions. A new session does not wait for those of the last.
	running sync.WaitGroup

	// session carries the membership key and the locks, so that they end together.
	session *tenure.Session
	key     string
	// owned is in the order of acquisition.
	owned []*ownedPartition
	// surplusSince is zero unless the worker has more than its quota.
	surplusSince time.Time
}

func (w *worker) workersPrefix() string { return "shares/" + w.name + "/workers/" }

// serveSession joins and balances until ctx or the client's session ends, or an error is permanent.
func (w *worker) serveSession(ctx context.Context) error {
	if err := w.agreeOnCount(ctx); err != nil {
		return err
	}
	session, err := w.db.Session(ctx)
	if err != nil {
		return err
	}
	w.session, w.key = session, w.workersPrefix()+rand.Text()
	defer w.leave()

	// This context also stops the partitions.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	w.running.Go(func() { w.watch(ctx, w.workersPrefix()) })
	w.running.Go(func() { w.watch(ctx, w.locksPrefix()) })

	for session.Check() == nil && ctx.Err() == nil {
		if err := w.balance(ctx); isPermanent(err) {
			return err
		} else if err != nil && ctx.Err() == nil {
			slog.Warn("cannot balance the partitions", "name", w.name, "error", err)
		}

		select {
		case <-w.changed:
		case <-time.After(recheckInterval):
		case <-session.Lost():
		case <-ctx.Done():
		}
	}
	return session.Check()
}

// agreeOnCount stores the number of partitions, or compares it with the stored one.
func (w *worker) agreeOnCount(ctx context.Context) error {
	key := "shares/" + w.name + "/count"
	count := strconv.Itoa(w.count)
	result, err := w.db.KV().Txn(ctx, tenure.Txn{
		If:   []tenure.Condition{tenure.Missing(key)},
		Then: []tenure.Op{tenure.OpPut(key, count)},
		Else: []tenure.Op{tenure.OpGet(key)},
	})
	if err != nil {
		return fmt.Errorf("cannot write %s: %w", key, err)
	}

	if !result.Succeeded {
		if stored := string(result.Results[0].Pairs[0].Value); stored != count {
			return fmt.Errorf("%w: %s is %.20q, got %s; to change it, stop all workers and delete the key", errOtherCount, key, stored, count)
		}
	}
	return nil
}

// leave deletes the membership key. The client may live on, and nobody would serve this worker's quota.
func (w *worker) leave() {
	for w.session.Check() == nil {
		if _, err := w.db.KV().Delete(context.Background(), w.key); err == nil || isPermanent(err) {
			return
		}
		time.Sleep(recheckInterval)
	}
}

// balance takes free partitions below the quota, and stops the newest ones above it.
func (w *worker) balance(ctx context.Context) error {
	quota, err := w.quota(ctx)
	if err != nil {
		return err
	}

	// A stopped partition no longer counts, even if its function hangs: its lock keeps everyone out.
	w.owned = slices.DeleteFunc(w.owned, (*ownedPartition).isStopped)
	if len(w.owned) <= quota {
		w.surplusSince = time.Time{}
		return w.fill(ctx, quota)
	}

	if w.surplusSince.IsZero() {
		w.surplusSince = time.Now()
	}
	if time.Since(w.surplusSince) >= surplusDelay {
		for _, surplus := range w.owned[quota:] {
			surplus.stop()
		}
		w.surplusSince = time.Time{}
	}
	return nil
}

// quota returns the number of partitions for this worker. It writes the membership key if that is missing.
func (w *worker) quota(ctx context.Context) (int, error) {
	for {
		workers, err := w.db.KV().List(ctx, w.workersPrefix())
		if err != nil {
			return 0, fmt.Errorf("cannot read %s: %w", w.workersPrefix(), err)
		}

		slices.SortFunc(workers, func(a, b tenure.Pair) int { return cmp.Compare(a.Created, b.Created) })
		if rank := slices.IndexFunc(workers, func(pair tenure.Pair) bool { return pair.Key == w.key }); rank >= 0 {
			return quotaOf(w.count, len(workers), rank), nil
		}

		// A cancelled write could be executed after leave.
		if _, err := w.db.KV().Put(context.WithoutCancel(ctx), w.key, "", tenure.WithLease(w.session.ID())); err != nil {
			return 0, fmt.Errorf("cannot write %s: %w", w.key, err)
		}
	}
}

// quotaOf returns ceil((count - rank) / workers). The quotas add up to count. A join raises none of them
// and a departure lowers none, so only necessary partitions move.
func quotaOf(count, workers, rank int) int { return (count - rank + workers - 1) / workers }

// fill tries free partitions up to the quota, from a random start so that workers rarely collide.
func (w *worker) fill(ctx context.Context, quota int) error {
	if len(w.owned) == quota {
		return nil
	}
	taken, err := w.taken(ctx)
	if err != nil {
		return err
	}

	first := mathrand.IntN(w.count)
	for offset := 0; offset < w.count && len(w.owned) < quota; offset++ {
		number := (first + offset) % w.count
		if taken[strconv.Itoa(number)] {
			continue
		}

		partition, err := w.take(ctx, number)
		if err == nil {
			w.owned = append(w.owned, partition)
		} else if !errors.Is(err, tenure.ErrBusy) {
			return err
		}
	}
	return nil
}

// taken returns the numbers of the partitions that have a holder. It only saves requests for their locks.
func (w *worker) taken(ctx context.Context) (map[string]bool, error) {
	pairs, err := w.db.KV().List(ctx, w.locksPrefix())
	taken := map[string]bool{}
	for _, pair := range pairs {
		if number, _, isHolder := strings.Cut(strings.TrimPrefix(pair.Key, w.locksPrefix()), "/holder/"); isHolder {
			taken[number] = true
		}
	}
	return taken, err
}

// locksPrefix returns the common prefix of the partitions' lock keys; see docs/key-layout.md.
func (w *worker) locksPrefix() string {
	return "/_tenure/lock/" + strings.NewReplacer("%", "%25", "/", "%2F").Replace(w.name+"/")
}

// watch asks for balancing after each change below a prefix. The periodic round covers what it misses.
func (w *worker) watch(ctx context.Context, prefix string) {
	for ctx.Err() == nil {
		for range w.db.KV().WatchAll(ctx, prefix, 0) {
			select {
			case w.changed <- struct{}{}:
			default:
			}
		}
		sleep(ctx, recheckInterval)
	}
}

// isPermanent reports whether trying again cannot help.
func isPermanent(err error) bool {
	if refused, ok := errors.AsType[*tenure.RefusedError](err); ok {
		return slices.Contains([]codes.Code{codes.InvalidArgument, codes.PermissionDenied, codes.Unauthenticated, codes.Unimplemented}, refused.Code)
	}
	return errors.Is(err, errOtherCount) || errors.Is(err, tenure.ErrClosed)
}

// sleep waits. It returns false if the context ends before.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}
