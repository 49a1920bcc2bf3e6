//go:build linux

// Command driver runs jobs under locks and terms for the end-to-end test of holders.
// clients/conformance/README.md describes its commands and events.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	tenure "example.org/tenure.git/clients/go"
)

const tick = 100 * time.Millisecond

type command struct {
	Op, Client, Job, Endpoints, Mode, Candidate string
	CACert, User, Password, Service, Election   string
	Names                                       []string
	TTL, Timeout, Delay, Linger, Grace          float64
	Permits                                     uint32
	Priority                                    int32
	Oblivious, Deaf, Bare                       bool
	Slot                                        int64
	WriteAfter                                  *float64 `json:"write_after"`
	FailsAfter                                  float64  `json:"fails_after"`
	FinalRank                                   int64    `json:"final_rank"`
	RetryFailed                                 bool     `json:"retry_failed"`
}

type event struct {
	Job   string  `json:"job"`
	Kind  string  `json:"kind"`
	Time  float64 `json:"time"`
	Token int64   `json:"token"`
	Until float64 `json:"until"`
	Text  string  `json:"text"`
}

type job struct {
	command
	finished       context.Context
	finish, cancel context.CancelFunc
	client         *tenure.Client
	nest           chan struct{}
}

// instances has the registration of each client.
var instances sync.Map

func main() {
	clients := map[string]*tenure.Client{}
	var jobs sync.Map

	for input := json.NewDecoder(os.Stdin); ; {
		var c command
		err := input.Decode(&c)
		if errors.Is(err, io.EOF) {
			return
		}
		must(err)

		switch c.Op {
		case "open":
			clients[c.Client], err = open(c)
			must(err)
		case "close":
			go func(client *tenure.Client) {
				emit(c.Client, event{Kind: "closed", Text: fmt.Sprint(client.Close())})
			}(clients[c.Client])
			delete(clients, c.Client)
		case "shutdown":
			go shutDown(clients[c.Client], c)
		case "register":
			go register(clients[c.Client], c)
		case "leave":
			go leave(c)
		case "resolve":
			go resolve(clients[c.Client], c)
		case "observe":
			go observe(clients[c.Client], c)
		case "stand":
			go stand(clients[c.Client], c)
		case "start":
			ctx, cancel := context.WithCancel(context.Background())
			finished, finish := context.WithCancel(context.Background())
			j := &job{c, finished, finish, cancel, clients[c.Client], make(chan struct{}, 1)}
			jobs.Store(c.Job, j)
			go func() {
				j.emit(event{Kind: "done", Text: fmt.Sprint(j.run(ctx))})
				jobs.Delete(j.Job)
			}()
		case "finish":
			if j, ok := jobs.Load(c.Job); ok {
				j.(*job).finish()
			}
		case "nest":
			if j, ok := jobs.Load(c.Job); ok {
				j.(*job).nest <- struct{}{}
			}
		case "cancel":
			if j, ok := jobs.Load(c.Job); ok {
				j.(*job).cancel()
			}
		default:
			log.Fatalf("unknown command %q", c.Op)
		}
	}
}

func open(c command) (*tenure.Client, error) {
	options := []tenure.Option{tenure.TTL(seconds(c.TTL)), tenure.Timeout(seconds(c.Timeout))}
	if c.CACert != "" {
		options = append(options, tenure.TLSFiles(c.CACert, "", ""))
	}
	if c.User != "" {
		options = append(options, tenure.User(c.User, c.Password))
	}
	return tenure.Open(c.Endpoints, options...)
}

func shutDown(client *tenure.Client, c command) {
	grace, cancel := context.WithTimeout(context.Background(), seconds(c.Grace))
	defer cancel()
	emit(c.Client, event{Kind: "closed", Text: fmt.Sprint(client.Shutdown(grace))})
}

func register(client *tenure.Client, c command) {
	instance := tenure.Instance{Service: c.Service, ID: c.Client, Host: "127.0.0.1", Port: 80}
	registered, err := client.Register(context.Background(), instance)
	if err != nil {
		log.Printf("cannot register %s: %v", c.Client, err)
		return
	}

	instances.Store(c.Client, registered)
	<-registered.Replaced()
	emit(c.Client, event{Kind: "ended", Text: registered.Err().Error()})
}

func leave(c command) {
	registered, _ := instances.Load(c.Client)
	emit(c.Client, event{Kind: "left", Text: fmt.Sprint(registered.(*tenure.Registered).Leave(context.Background()))})
}

func resolve(client *tenure.Client, c command) {
	resolver, err := client.Resolve(context.Background(), c.Service)
	if err != nil {
		emit(c.Client, event{Kind: "unsure", Text: err.Error()})
		return
	}
	defer resolver.Close()
	emit(c.Client, event{Kind: "found", Token: int64(len(resolver.All()))})
}

func observe(client *tenure.Client, c command) {
	for told := range client.Election(c.Election).Observe(context.Background()) {
		switch told.Kind {
		case tenure.Started:
			emit(c.Client, event{Kind: "leader", Token: told.Leader.Epoch})
		case tenure.Vacant:
			emit(c.Client, event{Kind: "leader"})
		}
	}
}

// stand campaigns for term after term, until the client is closed or the work fails.
func stand(client *tenure.Client, c command) {
	candidate := tenure.Candidate{ID: c.Job, Priority: c.Priority, RetryFailed: c.RetryFailed}
	if c.FinalRank != 0 {
		candidate.LiveRank = func(context.Context) (int64, error) { return c.FinalRank, nil }
		candidate.FinalRank = func(_ context.Context, endedEpoch int64) (int64, error) {
			emit(c.Job, event{Kind: "final", Token: endedEpoch})
			if c.FinalRank < 0 {
				return 0, tenure.Decline("no data")
			}
			return c.FinalRank, nil
		}
	}

	err := client.Election(c.Election).Run(context.Background(), candidate, func(ctx context.Context, term *tenure.Term) error {
		emit(c.Job, event{Kind: "epoch", Token: term.Epoch()})
		emit(c.Job, event{Kind: "enter", Token: term.Token()})
		defer emit(c.Job, event{Kind: "exit"})

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(seconds(c.FailsAfter)):
			return errors.New("the work failed")
		}
	})
	emit(c.Job, event{Kind: "done", Text: fmt.Sprint(err)})
}

func (j *job) run(ctx context.Context) error {
	options := []tenure.LockOption{tenure.Label("job", j.Job), tenure.Delay(seconds(j.Delay))}
	switch j.Mode {
	case "term":
		candidate := tenure.Candidate{ID: j.Candidate, Priority: j.Priority, Labels: map[string]string{"job": j.Job}}
		return j.client.Election(j.Names[0]).Lead(ctx, candidate, func(ctx context.Context, term *tenure.Term) error {
			if j.Deaf {
				return j.work(ctx, term.Held, nil)
			}
			return j.work(ctx, term.Held, term.Handover())
		})
	case "shared":
		options = append(options, tenure.Shared())
	case "permits":
		options = append(options, tenure.Permits(j.Permits, 0))
	}

	if j.Slot != 0 {
		once := tenure.Once{Slot: time.Unix(j.Slot, 0), Retry: true}
		_, _, err := j.client.LockAll(j.Names, options...).DoOnce(ctx, once, func(ctx context.Context, locked *tenure.Locked, _ tenure.Run) error {
			// The library must find out by itself whether the job has stopped early.
			_ = j.work(ctx, locked.Held, nil)
			return nil
		})
		return err
	}
	if j.Bare {
		return j.workWithHandle(ctx, j.client.LockAll(j.Names, options...))
	}
	return j.client.LockAll(j.Names, options...).Do(ctx, func(ctx context.Context, locked *tenure.Locked) error {
		return j.work(ctx, locked.Held, locked.ReleaseRequested())
	})
}

func (j *job) workWithHandle(ctx context.Context, lock *tenure.Lock) error {
	locked, err := lock.Acquire(ctx)
	if err != nil {
		return err
	}

	go func() {
		<-locked.Lost()
		j.cancel()
	}()
	err = j.work(ctx, locked.Held, locked.ReleaseRequested())
	return errors.Join(err, locked.Release())
}

// work is the user code. It continues for Linger seconds after a loss or a cancellation.
func (j *job) work(ctx context.Context, held *tenure.Held, asked <-chan string) error {
	j.emit(event{Kind: "enter", Token: held.Token()})
	defer j.emit(event{Kind: "exit"})
	if j.Oblivious {
		j.emit(event{Kind: "tick", Until: now() + held.Remaining().Seconds()})
		<-j.finished.Done()
		j.emit(j.write(held.KV(), j.Job))
		j.emit(event{Kind: "tick", Until: now() + held.Remaining().Seconds()})
		return nil
	}
	if j.WriteAfter != nil {
		go func() { j.emit(j.addToSet(held.KV())) }()
	}

	var reported float64
	var lost bool
	for stop := math.Inf(1); now() < stop; {
		// The clock is read first, so that a pause can only make the deadline earlier.
		until := now() + held.Remaining().Seconds()
		err := held.Check()
		if err == nil && (lost || until > reported+tick.Seconds()) {
			reported = until
			j.emit(event{Kind: "tick", Until: until})
		} else if err != nil && !lost {
			lost = true
			j.emit(event{Kind: "lost", Text: err.Error()})
		}
		if ctx.Err() != nil {
			stop = min(stop, now()+j.Linger)
		}

		select {
		case <-j.finished.Done():
			return nil
		case <-asked:
			asked = nil
			j.emit(event{Kind: "asked"})
		case <-j.nest:
			j.emit(j.takeInnerLock(ctx))
		case <-time.After(tick):
		}
	}
	return ctx.Err()
}

func (j *job) takeInnerLock(ctx context.Context) event {
	err := j.client.Lock(j.Names[0]+"-inner").Do(ctx, func(context.Context, *tenure.Locked) error { return nil })
	if err != nil {
		return event{Kind: "unsure", Text: err.Error()}
	}
	return event{Kind: "nested"}
}

// addToSet reads the set, pauses, writes it back with the job added, and returns the outcome. It
// ignores the state of the grant and outlives the job, so that only the guard protects the set.
func (j *job) addToSet(kv *tenure.KV) event {
	found, err := kv.Get(context.Background(), j.Names[0])
	if err != nil {
		return event{Kind: "unsure", Text: err.Error()}
	}
	var before string
	if found != nil {
		before = string(found.Value)
	}
	j.emit(event{Kind: "read"})

	time.Sleep(seconds(*j.WriteAfter))
	return j.write(kv, before+" "+j.Job)
}

func (j *job) write(kv *tenure.KV, value string) event {
	revision, err := kv.Put(context.Background(), j.Names[0], value)
	switch {
	case err == nil:
		return event{Kind: "wrote", Token: revision}
	case errors.Is(err, tenure.ErrStale):
		return event{Kind: "refused"}
	}
	return event{Kind: "unsure", Text: err.Error()}
}

func (j *job) emit(e event) { emit(j.Job, e) }

func emit(source string, e event) {
	e.Job = source
	e.Time = now()
	must(json.NewEncoder(os.Stdout).Encode(e))
}

func now() float64 {
	var t unix.Timespec
	must(unix.ClockGettime(unix.CLOCK_BOOTTIME, &t))
	return time.Duration(t.Nano()).Seconds()
}

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
