// CPU time, memory and open files of the members and of this process.

package main

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"
)

// ticksPerSecond is USER_HZ, the unit of the times in /proc.
const ticksPerSecond = 100

// spareFiles covers the files and connections that are not part of the load.
const spareFiles = 256

// usage is what one process has used since its start.
type usage struct {
	name    string
	ticks   int64
	peakKiB int64
}

// sample is the usage of the running members and the load generator at one moment.
type sample struct {
	at        time.Time
	processes []usage
}

func sampleUsage(c *cluster) (sample, error) {
	taken := sample{at: time.Now()}
	for _, m := range c.running() {
		used, err := readUsage(m.name, m.pid())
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
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return usage{}, fmt.Errorf("cannot read the CPU time of %s: %w", name, err)
	}

	// The program's name, in parentheses, may contain spaces. utime and stime are fields 14 and 15.
	fields := strings.Fields(string(stat[strings.LastIndexByte(string(stat), ')')+1:]))
	var user, system int64
	if _, err := fmt.Sscan(fields[11]+" "+fields[12], &user, &system); err != nil {
		return usage{}, fmt.Errorf("cannot read the CPU time of %s: %w", name, err)
	}

	used := usage{name: name, ticks: user + system}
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
		seconds := float64(process.ticks-earlier.processes[index].ticks) / ticksPerSecond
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
