// A test of worker processes that join, are killed and are paused, against a real server.

//go:build linux

package main

import (
	"bufio"
	"cmp"
	"context"
	"fmt"
	"log"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	tenure "example.org/tenure.git/clients/go"
)

const (
	testPartitions = 12
	testTTL        = 3 * time.Second
	// workerVariable has the server's address in a process that is a worker.
	workerVariable = "PARTITIONS_TEST_WORKER"
)

func TestMain(m *testing.M) {
	endpoint := os.Getenv(workerVariable)
	if endpoint == "" {
		os.Exit(m.Run())
	}

	db, err := tenure.Open(endpoint, tenure.TTL(testTTL))
	if err == nil {
		err = share(context.Background(), db, "shop/orders", testPartitions, report)
	}
	log.New(os.Stderr, "worker: ", 0).Fatal(err)
}

// monotonic returns nanoseconds of a clock that all processes share.
func monotonic() int64 {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now)
	return now.Nano()
}

// report prints the times at which a worker could rely on its grant, and how that ended.
func report(ctx context.Context, partition int, held *tenure.Locked) error {
	// The clock is read first, so that a pause before the check cannot move the time past the grant's end.
	for at := monotonic(); held.Check() == nil && ctx.Err() == nil; at = monotonic() {
		fmt.Println("holds", partition, held.Token(), at)
		sleep(ctx, 50*time.Millisecond)
	}
	if held.Check() != nil {
		fmt.Println("lost", partition, held.Token(), monotonic())
	}
	return nil
}

// grant is what the reports say about one token of a partition.
type grant struct {
	partition   int
	token       int64
	worker      *exec.Cmd
	first, last int64
}

// fleet is a server with workers.
type fleet struct {
	t        *testing.T
	endpoint string
	// active has the workers that are neither killed nor paused.
	active []*exec.Cmd

	lock   sync.Mutex
	grants []*grant
	// losers has the workers that have lost a grant during the current step.
	losers map[*exec.Cmd]bool
}

func (f *fleet) spawn(command *exec.Cmd) {
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must(f.t, command.Start())
	f.t.Cleanup(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	})
}

// newFleet starts a server of its own, because the library's tests freeze and kill the shared members.
func newFleet(t *testing.T) *fleet {
	program, err := exec.LookPath(filepath.Join(cmp.Or(os.Getenv("TENURE_BIN"), "../../../../target/debug"), "tenured"))
	if err != nil && os.Getenv("CI") != "true" {
		t.Skip("needs tenured in TENURE_BIN or target/debug")
	}
	must(t, err)

	launcher := exec.Command("../../../conformance/cluster.py", "member", program, t.TempDir())
	launcher.Stderr = os.Stderr
	commands, err := launcher.StdinPipe()
	must(t, err)
	responses, err := launcher.StdoutPipe()
	must(t, err)
	must(t, launcher.Start())
	t.Cleanup(func() { must(t, cmp.Or(commands.Close(), launcher.Wait())) })

	var port int
	fmt.Fprintln(commands, `["port"]`)
	_, err = fmt.Fscanln(responses, &port)
	must(t, err)
	endpoint := fmt.Sprint("127.0.0.1:", port)
	fmt.Fprintf(commands, "[\"start\", \"http://%s\"]\n", endpoint)
	return &fleet{t: t, endpoint: endpoint, losers: map[*exec.Cmd]bool{}}
}

func (f *fleet) join() *exec.Cmd {
	worker := exec.Command(os.Args[0])
	worker.Env = []string{workerVariable + "=" + f.endpoint}
	worker.Stderr = os.Stderr
	output, err := worker.StdoutPipe()
	must(f.t, err)
	f.spawn(worker)

	go func() {
		for lines := bufio.NewScanner(output); lines.Scan(); {
			f.record(worker, lines.Text())
		}
	}()
	f.active = append(f.active, worker)
	return worker
}

func (f *fleet) record(worker *exec.Cmd, line string) {
	var kind string
	reported := &grant{worker: worker}
	if _, err := fmt.Sscan(line, &kind, &reported.partition, &reported.token, &reported.first); err != nil {
		panic(fmt.Sprintf("cannot decode the report %q: %v", line, err))
	}
	reported.last = reported.first

	f.lock.Lock()
	defer f.lock.Unlock()
	index := slices.IndexFunc(f.grants, func(known *grant) bool {
		return known.worker == worker && known.partition == reported.partition && known.token == reported.token
	})
	switch {
	case kind == "lost":
		f.losers[worker] = true
	case index < 0:
		f.grants = append(f.grants, reported)
	default:
		f.grants[index].last = reported.last
	}
}

// stop sends a signal to one of the active workers.
func (f *fleet) stop(index int, signal syscall.Signal) *exec.Cmd {
	worker := f.active[index]
	must(f.t, worker.Process.Signal(signal))
	f.active = slices.Delete(f.active, index, index+1)
	return worker
}

// settle waits until the active workers serve all partitions in even shares, and returns their grants.
func (f *fleet) settle() (current map[int]grant) {
	f.t.Helper()
	since := monotonic()
	eventually(f.t, "all partitions are served in even shares", func() bool {
		f.lock.Lock()
		defer f.lock.Unlock()

		current = map[int]grant{}
		for _, known := range f.grants {
			if known.last > since && slices.Contains(f.active, known.worker) && known.token > current[known.partition].token {
				current[known.partition] = *known
			}
		}
		shares := map[*exec.Cmd]int{}
		for _, known := range current {
			shares[known.worker]++
		}
		sizes := slices.Collect(maps.Values(shares))
		return len(current) == testPartitions && len(sizes) == len(f.active) && slices.Max(sizes)-slices.Min(sizes) <= 1
	})
	return current
}

// step applies a change to one worker, and checks that only the partitions from or to it move.
func (f *fleet) step(name string, change func() *exec.Cmd) (changed *exec.Cmd) {
	f.t.Helper()
	f.t.Log(name)
	before := f.settle()
	changed = change()
	after := f.settle()

	f.lock.Lock()
	defer f.lock.Unlock()
	delete(f.losers, changed)
	defer clear(f.losers)
	if len(f.losers) > 0 {
		f.t.Log("another worker lost its session too, so any partition may have moved")
		return changed
	}

	for partition, old := range before {
		if now := after[partition]; now.token != old.token && old.worker != changed && now.worker != changed {
			f.t.Errorf("%s: the token of the unaffected partition %d went from %d to %d", name, partition, old.token, now.token)
		}
	}
	return changed
}

// checkHistory checks that each grant of a partition starts after those with smaller tokens have ended.
func (f *fleet) checkHistory() {
	f.lock.Lock()
	defer f.lock.Unlock()

	for _, one := range f.grants {
		for _, other := range f.grants {
			if one != other && one.partition == other.partition && one.token <= other.token && one.last >= other.first {
				f.t.Errorf("partition %d: token %d was still held after token %d was granted", one.partition, one.token, other.token)
			}
		}
	}
}

func TestRandomJoinsKillsAndPauses(t *testing.T) {
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("TENURE_SEED"), fmt.Sprint(rand.Uint64())), 10, 64)
	must(t, err)
	t.Logf("TENURE_SEED=%d repeats the schedule, but not the timing", seed)
	random := rand.New(rand.NewPCG(seed, 0))

	f := newFleet(t)
	defer f.checkHistory()
	f.join()
	for range 3 {
		f.step("join", f.join)
	}

	actions := []string{"join", "kill", "pause"}
	random.Shuffle(len(actions), func(i, j int) { actions[i], actions[j] = actions[j], actions[i] })
	for _, action := range actions {
		victim := random.IntN(len(f.active))
		switch action {
		case "kill":
			f.step("kill", func() *exec.Cmd { return f.stop(victim, syscall.SIGKILL) })
		case "pause":
			// The pause lasts until others have taken over, so the worker resumes with a lost session.
			paused := f.step("pause", func() *exec.Cmd { return f.stop(victim, syscall.SIGSTOP) })
			f.step("resume", func() *exec.Cmd {
				must(t, paused.Process.Signal(syscall.SIGCONT))
				f.active = append(f.active, paused)
				return paused
			})
		default:
			f.step("join", f.join)
		}
	}
}
