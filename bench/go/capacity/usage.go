// CPU time, memory and open files of the members and of this process.

package main

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"example.org/tenure.git/bench/go/internal/servers"
)

// spareFiles covers the files and connections that are not part of the load.
const spareFiles = 256

// usage is what one process has used since its start.
type usage struct {
	name    string
	cpu     time.Duration
	peakKiB int64
}

// sample is the usage of the running members and the load generator at one moment.
type sample struct {
	at        time.Time
	processes []usage
}

func sampleUsage(c *cluster) (sample, error) {
	taken := sample{at: time.Now()}
	for _, m := range c.Running() {
		used, err := readUsage(m.Name(), m.Pid())
		if err != nil {
			return taken, err
		}
		taken.processes = append(taken.processes, used)
	}

	used, err := readUsage("generator", os.Getpid())
	taken.processes = append(taken.processes, used)
	return taken, err
}

func readUsage(name string, pid int) (usage, error) {
	cpu, err := servers.CPUTime(pid)
	if err != nil {
		return usage{}, fmt.Errorf("%s: %w", name, err)
	}

	used := usage{name: name, cpu: cpu}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	if err == nil {
		_, peak, _ := strings.Cut(string(status), "VmHWM:")
		_, err = fmt.Sscan(peak, &used.peakKiB)
	}
	if err != nil {
		return usage{}, fmt.Errorf("cannot read the memory of %s: %w", name, err)
	}
	return used, nil
}

// coresSince formats the average CPU use since an earlier sample of the same processes.
func (s sample) coresSince(earlier sample) string {
	var parts []string
	for index, process := range s.processes {
		seconds := (process.cpu - earlier.processes[index].cpu).Seconds()
		parts = append(parts, fmt.Sprintf("%s %.3f", process.name, seconds/s.at.Sub(earlier.at).Seconds()))
	}
	return strings.Join(parts, ", ")
}

// peaks formats the highest resident memory of each process so far.
func (s sample) peaks() string {
	var parts []string
	for _, process := range s.processes {
		parts = append(parts, fmt.Sprintf("%s %d", process.name, process.peakKiB/1024))
	}
	return strings.Join(parts, ", ")
}

// checkOpenFiles fails if this process cannot have so many connections. Go has already raised the
// soft limit to the hard one.
func checkOpenFiles(connections int) error {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil {
		return err
	}

	if needed := uint64(connections + spareFiles); needed > limit.Cur {
		return fmt.Errorf("this run needs %d open files, but the limit is %d; raise `ulimit -Hn` or lower --scale", needed, limit.Cur)
	}
	return nil
}
