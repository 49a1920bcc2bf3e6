package tenure_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	tenure "example.org/tenure.git/clients/go"
)

// step is one step of clients/conformance/cases.json.
type step struct {
	Do, Client, Lock, Election, Value, Service, Check, Expect, Because, Guard string

	Words  []string
	Wait   *float64
	Within float64
	Count  int
	Shared bool
	// Rank is a number, or the name of what the rank function does instead of returning one.
	Rank any

	Locks       []string
	Permits, Of uint32
}

// player does the steps of one case.
type player struct {
	t         *testing.T
	ttl       time.Duration
	run       string
	clients   map[string]*tenure.Client
	locks     map[string]*tenure.Locked
	terms     map[string]*standing
	waiting   map[string]chan *tenure.Locked
	tokens    map[string]int64
	instances map[string]*tenure.Registered
	resolvers map[string]*tenure.Resolver
	isFailing atomic.Bool
	blamed    time.Time
}

// standing is a candidate whose term lasts until it resigns.
type standing struct {
	elected chan *tenure.Term
	resign  context.CancelFunc
	done    chan error
	rank    *rankSource
}

// readShared decodes a file of clients/conformance.
func readShared(t *testing.T, name string, into any) {
	t.Helper()
	text, err := os.ReadFile("../conformance/" + name)
	must(t, err)
	must(t, json.Unmarshal(text, into))
}

func TestConformance(t *testing.T) {
	if os.Getenv("TENURE_FAULTS") == "" {
		skip(t, "there are no members; clients/conformance/README.md says how to start them")
	}
	var cases []struct {
		Name  string
		TTL   float64
		Steps []step
	}
	readShared(t, "cases.json", &cases)
	for _, one := range cases {
		t.Run(one.Name, func(t *testing.T) {
			p := &player{
				t: t, ttl: seconds(one.TTL), run: fmt.Sprintf("%x", time.Now().UnixNano()),
				clients: map[string]*tenure.Client{}, locks: map[string]*tenure.Locked{},
				terms: map[string]*standing{}, waiting: map[string]chan *tenure.Locked{},
				tokens: map[string]int64{}, instances: map[string]*tenure.Registered{},
				resolvers: map[string]*tenure.Resolver{}, blamed: time.Now(),
			}
			if p.ttl == 0 {
				p.ttl = 15 * time.Second
			}
			for _, step := range one.Steps {
				p.play(step)
			}
		})
	}
}

func seconds(count float64) time.Duration { return time.Duration(count * float64(time.Second)) }

func (p *player) play(next step) {
	p.t.Helper()
	if next.Client != "" && p.clients[next.Client] == nil {
		_, p.clients[next.Client] = open(p.t, tenure.TTL(p.ttl))
	}
	steps := map[string]func(step){
		"acquire": p.acquire, "begin to wait": p.beginToWait, "granted": p.granted, "write": p.write,
		"check": p.check, "lost": p.lost, "release": p.release, "fault": p.fault, "lead": p.lead,
		"begin to stand": p.beginToStand, "elected": p.elected, "resign": p.resign, "leader": p.leader,
		"register": p.register, "set check": p.setCheck, "deregister": p.deregister, "found": p.found,
		"set rank": p.setRank,
	}
	steps[next.Do](next)
}

func (p *player) name(name string) string { return p.run + "/" + name }

func (p *player) take(client string, held *tenure.Locked, shared bool) {
	p.locks[client] = held
	for name, token := range held.Tokens() {
		if !shared && token <= p.tokens[name] {
			p.t.Fatalf("token %d of %s follows %d", token, name, p.tokens[name])
		}
		p.tokens[name] = token
	}
}

func (p *player) acquire(step step) {
	var options []tenure.LockOption
	if step.Wait != nil {
		options = append(options, tenure.Wait(seconds(*step.Wait)))
	}
	if step.Shared {
		options = append(options, tenure.Shared())
	}
	if step.Permits > 0 {
		options = append(options, tenure.Permits(step.Permits, step.Of))
	}
	var names []string
	for _, name := range append(step.Locks, step.Lock) {
		if name != "" {
			names = append(names, p.name(name))
		}
	}

	held, err := p.clients[step.Client].LockAll(names, options...).Acquire(p.t.Context())
	if errors.Is(err, tenure.ErrBusy) && step.Expect == "busy" {
		return
	}
	must(p.t, err)
	if step.Expect != "held" {
		p.t.Fatal("the lock was granted")
	}
	p.take(step.Client, held, step.Shared)
}

func (p *player) beginToWait(step step) {
	granted := make(chan *tenure.Locked, 1)
	p.waiting[step.Client] = granted
	go func() {
		held, err := p.clients[step.Client].Lock(p.name(step.Lock)).Acquire(p.t.Context())
		if err == nil {
			granted <- held
		}
	}()
	p.ask("queued", p.name(step.Lock), fmt.Sprint(len(p.waiting)))
}

func (p *player) granted(step step) {
	select {
	case held := <-p.waiting[step.Client]:
		p.take(step.Client, held, false)
	case <-time.After(seconds(step.Within)):
		p.t.Fatal("the lock was not granted")
	}
}

func (p *player) write(step step) {
	var kv *tenure.KV
	var err error
	if step.Guard == "" {
		kv = p.locks[step.Client].KV()
	} else {
		kv, err = p.clients[step.Client].KV().WithGuard(p.locks[step.Guard].Guard())
		must(p.t, err)
	}

	_, err = kv.Put(p.t.Context(), p.name("written"), step.Client)
	if errors.Is(err, tenure.ErrStale) != (step.Expect == "stale") || err != nil && step.Expect == "written" {
		p.t.Fatal(step.Expect, err)
	}
}

func (p *player) check(step step) {
	if err := p.locks[step.Client].Check(); (err == nil) != (step.Expect == "held") {
		p.t.Fatal(step.Expect, err)
	}
}

func (p *player) lost(step step) {
	held := p.locks[step.Client]
	select {
	case <-held.Lost():
	case <-time.After(time.Until(p.blamed.Add(seconds(step.Within)))):
		p.t.Fatal("the holder was not told")
	}
	if err := held.Check(); err == nil || !strings.Contains(err.Error(), step.Because) {
		p.t.Fatal(err)
	}
}

func (p *player) release(step step) { must(p.t, p.locks[step.Client].Release()) }

func (p *player) fault(step step) {
	var words []string
	for _, word := range step.Words {
		if name, found := strings.CutPrefix(word, "$"); found {
			word = p.name(name)
		}
		words = append(words, word)
	}
	p.blamed = time.Now()
	p.ask(words...)
}

// ask runs cluster.py.
func (p *player) ask(words ...string) {
	p.t.Helper()
	must(p.t, exec.Command("python3", append([]string{os.Getenv("TENURE_FAULTS")}, words...)...).Run())
}

func (p *player) stand(step step) {
	ctx, cancel := context.WithCancel(p.t.Context())
	one := &standing{make(chan *tenure.Term, 1), cancel, make(chan error, 1), newRankSource(declines)}
	p.terms[step.Client] = one
	candidate := tenure.Candidate{Value: step.Value}
	if step.Rank != nil {
		p.setRank(step)
		candidate.LiveRank = one.rank.read
	}

	election := p.clients[step.Client].Election(p.name(step.Election))
	go func() {
		one.done <- election.Lead(context.WithoutCancel(ctx), candidate, func(_ context.Context, term *tenure.Term) error {
			one.elected <- term
			<-ctx.Done()
			return nil
		})
	}()
}

func (p *player) setRank(step step) {
	source := p.terms[step.Client].rank
	switch step.Rank {
	case "declines":
		source.set(declines)
	case "fails":
		source.set(fails)
	case "hangs":
		source.hang(p.t)
	default:
		source.set(returns(int64(step.Rank.(float64))))
	}
}

func (p *player) lead(step step) {
	p.stand(step)
	<-p.terms[step.Client].elected
}

func (p *player) beginToStand(step step) {
	p.stand(step)
	p.ask("stands", p.name(step.Election))
}

func (p *player) elected(step step) {
	select {
	case <-p.terms[step.Client].elected:
	case <-time.After(seconds(step.Within)):
		p.t.Fatal("the candidate was not elected")
	}
}

func (p *player) resign(step step) {
	p.terms[step.Client].resign()
	must(p.t, <-p.terms[step.Client].done)
}

func (p *player) leader(step step) {
	leader, err := p.clients[step.Client].Election(p.name(step.Election)).Leader(p.t.Context())
	must(p.t, err)
	if leader == nil && step.Expect != "" || leader != nil && leader.Value != step.Expect {
		p.t.Fatalf("%+v leads", leader)
	}
}

func (p *player) register(step step) {
	instance := tenure.Instance{Service: p.name(step.Service), Port: 80}
	if step.Check != "" {
		p.setCheck(step)
		instance.CheckEvery = 100 * time.Millisecond
		instance.Check = func(context.Context) error {
			if p.isFailing.Load() {
				return errors.New("no database")
			}
			return nil
		}
	}
	me, err := p.clients[step.Client].Register(p.t.Context(), instance)
	must(p.t, err)
	p.instances[step.Client] = me
}

func (p *player) setCheck(step step) { p.isFailing.Store(step.Check == "fails") }

func (p *player) deregister(step step) { must(p.t, p.instances[step.Client].Deregister(p.t.Context())) }

func (p *player) found(step step) {
	if p.resolvers[step.Client] == nil {
		found, err := p.clients[step.Client].Resolve(p.t.Context(), p.name(step.Service))
		must(p.t, err)
		p.resolvers[step.Client] = found
	}
	p.until(step.Within, "the instances are found", func() bool {
		return len(p.resolvers[step.Client].All()) == step.Count
	})
}

func (p *player) until(within float64, what string, holds func() bool) {
	p.t.Helper()
	for end := time.Now().Add(seconds(within)); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			p.t.Fatalf("not within %v s: %s", within, what)
		}
	}
}
