package tenure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"

	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

// ttlDefault is the interval between heartbeats times three, until the server gives another one.
const ttlDefault = 15 * time.Second

// shutdownDelayDefault is how long a leaving instance keeps its port open, if the server has not told that.
const shutdownDelayDefault = 8 * time.Second

// Health is the health of an instance.
type Health int32

// What an instance may say of itself. Work is sent to those that are Passing or Warning.
const (
	Starting = Health(wire.Health_HEALTH_STARTING)
	Passing  = Health(wire.Health_HEALTH_PASSING)
	Warning  = Health(wire.Health_HEALTH_WARNING)
	Critical = Health(wire.Health_HEALTH_CRITICAL)
)

// Instance is an instance of a service.
type Instance struct {
	Service string
	// ID is unique within the service. For a registration, a random one if it is empty.
	ID string
	// Host is, if it is empty, the address by which this machine reaches the cluster.
	Host    string
	Port    int
	Labels  map[string]string
	Zone    string
	Version string
	// Weight is the share of the traffic relative to other instances; 0 stands for 100.
	Weight uint32
	// Standby gives the instance the weight 0, so that it receives traffic only if all others have that too.
	Standby bool
	// TTL is how long the instance counts as alive after a heartbeat, rounded up to whole seconds;
	// 0: what the service says.
	TTL time.Duration
	// Takeover replaces an instance with the same ID that still counts as alive.
	Takeover bool
	// Check, if it is set, is called every CheckEvery, or every 5 s. The instance is sent no work
	// until a call has returned nil, and no more after three in a row have failed or taken over 2 s.
	// A panic counts as a failure.
	Check      func(context.Context) error
	CheckEvery time.Duration
}

// Registered is an instance of this process. Others can find it until it is deregistered, the
// client is closed or the process ends.
type Registered struct {
	client       *Client
	registration *wire.Registration
	stop         context.CancelFunc
	changed      chan struct{}
	replaced     chan struct{}
	lock         sync.Mutex
	health       Health
	note         string
	// drain is the drain that this process has started and not ended.
	drain *wire.Drain
	// recreated: the registry has lost the record, and the new one may still lack the drain.
	recreated bool
	// changing admits one change of the drain at a time.
	changing chan struct{}
	// cluster is where the instance was last registered. Only the heartbeats' goroutine uses it.
	cluster *cluster
	// reported is the reason that was last logged since then.
	reported string
	// mayBeAnothers: the instance is not registered yet, and another process may have its ID.
	mayBeAnothers atomic.Bool
	// shutdownDelayS is 0 until the server has told it.
	shutdownDelayS atomic.Int64
	// err is set before replaced is closed.
	err error
}

// Register registers an instance of a service, and keeps it registered. In an outage that outlasts the
// client's timeout, it logs a warning and continues in the background. If it fails, nothing continues.
func (c *Client) Register(ctx context.Context, instance Instance) (*Registered, error) {
	host, _ := os.Hostname()
	mayBeAnothers := instance.ID != "" && !instance.Takeover
	if instance.ID == "" {
		instance.ID = fmt.Sprintf("%s-%08x", host, randomID())
	}
	if instance.Host != "" {
		host = instance.Host
	} else if instance.Port != 0 {
		host = c.advertisedHost(ctx, host)
	}
	registration := &wire.Registration{
		Service: instance.Service, Id: instance.ID, Incarnation: time.Now().UnixMilli(),
		Labels: instance.Labels, Zone: instance.Zone, Version: instance.Version,
		TtlS: roundUp(instance.TTL, time.Second),
	}
	if instance.Port != 0 {
		registration.Endpoints = []*wire.Endpoint{{Host: host, Port: uint32(instance.Port)}}
	}
	if machine := processLabels()["host"]; instance.Host == "" || isLocal(instance.Host, machine) {
		registration.Machine = machine
	}
	if instance.Standby && instance.Weight != 0 {
		return nil, fmt.Errorf("an instance with Standby has the weight 0, got %d", instance.Weight)
	}
	if instance.Weight != 0 || instance.Standby {
		registration.Weight = new(instance.Weight)
	}
	beating, stop := context.WithCancel(context.Background())
	r := &Registered{
		client: c, registration: registration, stop: stop, changed: make(chan struct{}, 1),
		replaced: make(chan struct{}), changing: make(chan struct{}, 1), health: Passing,
	}
	if instance.Check != nil {
		r.health = Starting
	}
	registering, cancel := either(ctx, c.admitting)
	defer cancel()
	ttl, err := r.registerFirst(registering, instance.Takeover)
	isPending := isOutage(err) && !errors.Is(err, ErrTLS) && !errors.Is(err, ErrClusterChanged)
	if isPending {
		r.report(err)
		r.mayBeAnothers.Store(mayBeAnothers)
		err = nil
	}
	if err == nil {
		err = c.own(beating, r.close)
		if err != nil {
			// Without this, the instance would receive traffic until its TTL has passed.
			_ = r.Deregister(ctx)
		}
	}
	if err != nil {
		stop()
		return nil, err
	}
	go func() {
		if isPending {
			if ttl = r.registerLater(beating, instance.Takeover); ttl == 0 {
				return
			}
		}
		r.beat(beating, ttl)
	}()
	if instance.Check != nil {
		go r.check(beating, instance.Check, instance.CheckEvery)
	}
	return r, nil
}

// registerFirst returns the instance's TTL.
func (r *Registered) registerFirst(ctx context.Context, takeover bool) (time.Duration, error) {
	told, err := r.register(ctx, takeover)
	if err == nil && told.GetOutcome() != wire.RegisterResponse_REGISTERED {
		text := "was registered or deregistered later than this process started; check the system clock"
		if told.GetOutcome() == wire.RegisterResponse_ALREADY_REGISTERED {
			text = "is registered by another running process; give each replica its own ID, or take over after a restart"
		}
		text = fmt.Sprintf("%s of %s %s", r.registration.GetId(), r.registration.GetService(), text)
		err = &RefusedError{Reason: told.GetOutcome().String(), Text: text}
	}
	return cmp.Or(time.Duration(told.GetTtlS())*time.Second, ttlDefault), err
}

// registerLater repeats registerFirst until it succeeds. It returns 0 if the instance has left before.
func (r *Registered) registerLater(ctx context.Context, takeover bool) time.Duration {
	ctx, cancel := either(ctx, r.client.admitting)
	defer cancel()

	var pauses backoff
	for r.err == nil && sleep(ctx, pauses.pause()) {
		ttl, err := r.registerFirst(ctx, takeover)
		if err == nil {
			r.mayBeAnothers.Store(false)
			return ttl
		}
		if stranded := r.client.pin.strandedError(); stranded != nil {
			r.end(stranded)
		} else if ctx.Err() == nil {
			r.report(err)
		}
	}
	return 0
}

// report logs a new reason why the instance is not registered. All outages count as one reason.
func (r *Registered) report(err error) {
	reason := "outage"
	if refused, ok := errors.AsType[*RefusedError](err); ok {
		reason = refused.Text
	}
	if reason != r.reported {
		r.reported = reason
		r.client.log(slog.LevelWarn, "cannot keep the instance registered",
			"service", r.registration.GetService(), "id", r.registration.GetId(), "error", err)
	}
}

// SetHealth sets the instance's health and a note about it. It is sent at once.
func (r *Registered) SetHealth(health Health, note string) {
	r.lock.Lock()
	r.health, r.note = health, note
	r.lock.Unlock()
	offer(r.changed, struct{}{})
}

// Drain takes the instance out of the resolvers' results while it stays registered, so that it can
// finish its work. The deadline, rounded up to whole seconds, tells others when remaining work may be
// cut off; 0 stands for five minutes. The instance stays drained until Undrain or Deregister, also
// if it has to be registered again.
func (r *Registered) Drain(ctx context.Context, deadline time.Duration) error {
	drain := &wire.Drain{DeadlineS: roundUp(deadline, time.Second)}
	return r.set(ctx, &wire.SetInstanceRequest{Change: &wire.SetInstanceRequest_Drain{Drain: drain}})
}

// Undrain lets a drained instance receive traffic again.
func (r *Registered) Undrain(ctx context.Context) error {
	return r.set(ctx, &wire.SetInstanceRequest{Change: &wire.SetInstanceRequest_Undrain{Undrain: true}})
}

func (r *Registered) set(ctx context.Context, in *wire.SetInstanceRequest) error {
	select {
	case r.changing <- struct{}{}:
		defer func() { <-r.changing }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if in.GetUndrain() && r.client.admitting.Err() != nil {
		return ErrClosed
	}

	// A forced drain applies to a recreated record even if this one is gone.
	err := r.sendChange(ctx, in)
	if err == nil || in.GetUndrain() || in.GetForce() {
		r.lock.Lock()
		r.drain = in.GetDrain()
		r.lock.Unlock()
	}
	return err
}

// restoreDrain repeats this process's drain on a recreated record.
func (r *Registered) restoreDrain(ctx context.Context) error {
	select {
	case r.changing <- struct{}{}:
		defer func() { <-r.changing }()
	default:
		// Heartbeats must not wait for Drain or Undrain. The next one tries again.
		return nil
	}

	r.lock.Lock()
	drain, recreated := r.drain, r.recreated
	r.lock.Unlock()
	if recreated && drain != nil {
		in := &wire.SetInstanceRequest{Change: &wire.SetInstanceRequest_Drain{Drain: drain}, Force: true}
		if err := r.sendChange(ctx, in); err != nil {
			return err
		}
		offer(r.changed, struct{}{})
	}

	r.setRecreated(false)
	return nil
}

func (r *Registered) setRecreated(recreated bool) {
	r.lock.Lock()
	defer r.lock.Unlock()
	r.recreated = recreated
}

// sendChange sets or ends a drain. Each request names a revision of the instance, so that a late copy
// cannot undo a later change. The first names one that no instance has, and so only reads it.
func (r *Registered) sendChange(ctx context.Context, in *wire.SetInstanceRequest) error {
	in.Service, in.Id, in.IfRevision = r.registration.GetService(), r.registration.GetId(), 1

	for giveUp := fromNow(r.client.timeout); giveUp.until() > 0; {
		out := &wire.SetInstanceResponse{}
		if err := r.client.do(ctx, call{method: "/tenure.v1.Registry/SetInstance", in: in, out: out}); err != nil {
			return err
		}

		// Another process may have taken the ID over.
		if out.GetInstance().GetRegistration().GetIncarnation() != r.registration.GetIncarnation() {
			out.Outcome = wire.SetInstanceResponse_NOT_REGISTERED
		}
		if out.GetOutcome() != wire.SetInstanceResponse_CHANGED {
			return refusalOfChange(in, out)
		}
		in.IfRevision = out.GetInstance().GetModRevision()
	}
	return fmt.Errorf("%w: cannot change instance %s of %s within %v", ErrUnavailable, in.Id, in.Service, r.client.timeout)
}

// refusalOfChange returns nil if the instance is as requested.
func refusalOfChange(in *wire.SetInstanceRequest, out *wire.SetInstanceResponse) error {
	if out.GetOutcome() == wire.SetInstanceResponse_SET {
		return nil
	}

	text := "this process no longer has it registered"
	if out.GetOutcome() == wire.SetInstanceResponse_MIN_AVAILABLE {
		text = fmt.Sprintf("only %d instances would receive traffic, fewer than the policy's min_available", out.GetRoutable())
	}
	text = fmt.Sprintf("cannot change instance %s of %s: %s", in.Id, in.Service, text)
	return &RefusedError{codes.FailedPrecondition, out.GetOutcome().String(), text}
}

// Replaced is closed when the registration has ended with an error, as after a takeover of its ID. It then
// sends nothing more.
func (r *Registered) Replaced() <-chan struct{} { return r.replaced }

// Err returns that error: a LostError, or ErrClusterChanged if the endpoints lead only to a wrong cluster.
func (r *Registered) Err() error {
	if !isClosed(r.replaced) {
		return nil
	}
	return r.err
}

// end stops the heartbeats and checks, and tells the application why.
func (r *Registered) end(err error) {
	r.client.log(slog.LevelWarn, "instance no longer registered",
		"service", r.registration.GetService(), "id", r.registration.GetId(), "error", err)
	r.stop()
	r.err = err
	close(r.replaced)
}

// Leave removes the instance, and waits until callers have noticed. The cluster says how long that takes.
// Close the instance's port afterwards.
func (r *Registered) Leave(ctx context.Context) error {
	if err := r.Deregister(ctx); err != nil {
		return err
	}
	sleep(ctx, cmp.Or(time.Duration(r.shutdownDelayS.Load())*time.Second, shutdownDelayDefault))
	return context.Cause(ctx)
}

func (r *Registered) noteShutdownDelay(seconds int64) {
	if seconds > 0 {
		r.shutdownDelayS.Store(seconds)
	}
}

// Deregister removes the instance at once. If a panic runs a deferred call, the instance is recorded as failed.
func (r *Registered) Deregister(ctx context.Context) error {
	r.stop()
	if r.mayBeAnothers.Load() {
		// The call would also remove the instance of an earlier process.
		return nil
	}
	in := &wire.DeregisterRequest{
		Service: r.registration.GetService(), Id: r.registration.GetId(),
		Incarnation: r.registration.GetIncarnation(),
	}
	if r.client.hasPanicked.Load() || r.client.admitting.Err() == nil && isPanicking() {
		in.Failure = "the work panicked"
	}
	out := &wire.DeregisterResponse{}
	err := r.client.do(ctx, call{method: "/tenure.v1.Registry/Deregister", in: in, out: out, cleanup: true})
	r.noteShutdownDelay(out.GetShutdownDelayS())
	return err
}

// close deregisters the instance of a client that is being closed. Under Shutdown, it stays registered and
// drained for as long as work runs.
func (r *Registered) close(ctx context.Context) error {
	if serving := r.client.serving; r.client.isGraceful.Load() && !r.client.hasPanicked.Load() {
		in := &wire.SetInstanceRequest{Change: &wire.SetInstanceRequest_Drain{Drain: &wire.Drain{}}, Force: true}
		err := despiteOutage(serving, func() error { return r.set(serving, in) })
		if err != nil && serving.Err() == nil {
			r.client.log(slog.LevelWarn, "cannot drain the instance", "service", in.GetService(), "id", in.GetId(), "error", err)
		}
		<-serving.Done()
	}
	return r.Deregister(ctx)
}

func (r *Registered) state() (wire.Health, string) {
	r.lock.Lock()
	defer r.lock.Unlock()
	if r.recreated && r.drain != nil {
		// Keeps traffic away until the drain is restored.
		return wire.Health_HEALTH_STARTING, r.note
	}
	return wire.Health(r.health), r.note
}

func (r *Registered) register(ctx context.Context, takeover bool) (*wire.RegisterResponse, error) {
	health, note := r.state()
	in := &wire.RegisterRequest{Registration: r.registration, Health: health, Note: note, Takeover: takeover}
	out := &wire.RegisterResponse{}
	var attempts trace
	err := r.client.do(ctx, call{method: "/tenure.v1.Registry/Register", in: in, out: out, trace: &attempts})

	r.noteShutdownDelay(out.GetShutdownDelayS())
	// After a change of cluster, only a takeover settles the registration.
	if err == nil && (takeover || r.cluster == nil) {
		r.cluster = attempts.cluster
	}
	return out, err
}

func (r *Registered) beat(ctx context.Context, ttl time.Duration) {
	var pauses backoff
	next, least := now(), ttl/6
	alive := next
	for {
		next = next.after(time.Duration(float64(ttl/3) * (0.9 + 0.2*rand.Float64())))
		select {
		case <-time.After(next.until()):
		case <-r.changed:
		case <-r.cluster.life.Done():
		case <-ctx.Done():
			return
		}
		next = now()
		bound := r.client.pool.pace.timeout(least, ttl/2)
		result, err := r.beatOnce(ctx, bound)
		if result.GetOutcome() == wire.HeartbeatResult_ALIVE {
			err = r.restoreDrain(ctx)
		}
		if ctx.Err() != nil {
			return
		}
		if stranded := r.client.pin.strandedError(); stranded != nil || isLost(err) {
			r.end(cmp.Or(stranded, err))
			return
		}
		if err != nil {
			_, isFault := errors.AsType[*fault](err)
			if !isFault || alive.elapsed() > ttl {
				r.report(err)
			}
			if isFault && next.elapsed() >= bound {
				// The link may be slow rather than dead.
				least = 2 * bound
			}
			sleep(ctx, min(pauses.pause(), ttl/6))
			offer(r.changed, struct{}{})
			continue
		}
		pauses.reset()
		alive, r.reported = next, ""
		if result.GetOutcome() == wire.HeartbeatResult_SUPERSEDED {
			r.end(&LostError{"another process has taken its ID"})
			return
		}
		if result.GetTtlS() > 0 {
			ttl = time.Duration(result.GetTtlS()) * time.Second
		}
		least = ttl / 6
	}
}

func (r *Registered) sendBeat(ctx context.Context, bound time.Duration) (*wire.HeartbeatResult, error) {
	health, note := r.state()
	in := &wire.HeartbeatRequest{Heartbeats: []*wire.Heartbeat{{
		Service: r.registration.GetService(), Id: r.registration.GetId(),
		Incarnation: r.registration.GetIncarnation(), Health: health, Note: note, Confirmed: true,
	}}}
	out := &wire.HeartbeatResponse{}
	beat := call{method: "/tenure.v1.Registry/Beat", in: in, out: out, cluster: r.cluster, giveUp: now().after(bound)}
	if err := r.client.try(ctx, beat, bound); err != nil {
		return nil, err
	}
	if len(out.GetResults()) != 1 {
		return nil, errors.New("the response to a heartbeat has no result")
	}
	return out.GetResults()[0], nil
}

// beatOnce sends a heartbeat. If the registry has lost the instance, it registers it again.
func (r *Registered) beatOnce(ctx context.Context, bound time.Duration) (*wire.HeartbeatResult, error) {
	result, err := r.sendBeat(ctx, bound)
	moved := r.cluster.left() != nil
	if !moved && result.GetOutcome() != wire.HeartbeatResult_NOT_REGISTERED {
		return result, err
	}

	// A backup may have revived an earlier process with this ID.
	r.setRecreated(true)
	told, err := r.register(ctx, moved)
	if moved {
		// A record from the backup keeps its health until the next heartbeat.
		offer(r.changed, struct{}{})
	}
	ours := told.GetInstance().GetRegistration().GetIncarnation() == r.registration.GetIncarnation()
	switch {
	case err != nil:
		return nil, err
	case r.cluster.left() != nil:
		return nil, &fault{r.cluster.change.Error(), false}
	case told.GetOutcome() == wire.RegisterResponse_DEREGISTERED:
		return nil, &LostError{"an operator has deregistered it"}
	case told.GetOutcome() == wire.RegisterResponse_REGISTERED,
		told.GetOutcome() == wire.RegisterResponse_SUPERSEDED && ours:
		return &wire.HeartbeatResult{Outcome: wire.HeartbeatResult_ALIVE, TtlS: told.GetTtlS()}, nil
	}
	return &wire.HeartbeatResult{Outcome: wire.HeartbeatResult_SUPERSEDED}, nil
}
