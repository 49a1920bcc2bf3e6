// The libraries of other languages, each in a process of its own.

package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"time"
)

// driverWorkloads replace allWorkloads with --driver, where each system has only one client.
var driverWorkloads = []workload{
	{name: "single", title: "one thread", clients: 1, goroutines: 1, locks: 1},
	{name: "own", title: "16 threads, a lock each", clients: 1, goroutines: 16, locks: 16},
	{name: "shared", title: "16 threads, one lock", clients: 1, goroutines: 16, locks: 1},
}

// driver is a process with one client. Its last arguments are the name of a system and the addresses
// of its members. For each input line "THREADS LOCKS MILLISECONDS", it prints the number of
// acquisitions and the nanoseconds that they took. Each thread locks at least once. The process exits
// after an error or a second holder.
type driver struct {
	process *exec.Cmd
	input   io.Writer
	output  *bufio.Reader
}

// startDriver returns once the process has taken a lock. The caller must call stop.
func startDriver(ctx context.Context, command string, c *cluster) (*driver, error) {
	addresses, err := c.addresses(ctx)
	if err != nil {
		return nil, err
	}

	words := append(strings.Fields(command), c.name, strings.Join(addresses, ","))
	process := exec.CommandContext(ctx, words[0], words[1:]...)
	process.Stderr = os.Stderr
	input, errInput := process.StdinPipe()
	output, errOutput := process.StdoutPipe()
	if err := errors.Join(errInput, errOutput, process.Start()); err != nil {
		return nil, fmt.Errorf("cannot start the driver: %w", err)
	}

	d := &driver{process: process, input: input, output: bufio.NewReader(output)}
	if _, err := d.measure(driverWorkloads[0], c, 0); err != nil {
		d.stop()
		return nil, fmt.Errorf("cannot use %s: %w", c.name, err)
	}
	return d, nil
}

// measure returns a sample without latencies.
func (d *driver) measure(w workload, c *cluster, duration time.Duration) (sample, error) {
	watchdog := time.AfterFunc(duration+stallTimeout, func() { d.process.Process.Kill() })
	defer watchdog.Stop()

	var locks int
	var elapsed time.Duration
	before, errBefore := c.usage(d.process.Process.Pid)
	fmt.Fprintln(d.input, w.goroutines, w.locks, duration.Milliseconds())
	if _, err := fmt.Fscanln(d.output, &locks, &elapsed); err != nil {
		return sample{}, fmt.Errorf("the driver has failed, or printed no result within %v: %w", duration+stallTimeout, err)
	}

	after, errAfter := c.usage(d.process.Process.Pid)
	return newRateSample(locks, elapsed, after.since(before)), errors.Join(errBefore, errAfter)
}

func (d *driver) stop() {
	d.process.Process.Kill()
	d.process.Wait()
}
