// Command locks compares how fast applications acquire and release locks through the Go libraries of
// Tenure, etcd, ZooKeeper and Redis. bench/README.md describes the method.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"example.org/tenure.git/bench/go/internal/servers"
)

func main() {
	settings, err := parseFlags(os.Args[1:], os.Stderr)
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(2)
	}

	if err := run(settings); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(settings *settings) error {
	// Neither a signal nor a closed pipe may end the program before it has removed the data.
	signal.Ignore(syscall.SIGPIPE)
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()

	clearEnvironment()
	if err := requireDisk(settings.dir); err != nil {
		return err
	}

	report, err := compare(ctx, settings, os.Stderr)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if err != nil {
		return err
	}

	if settings.json {
		return report.writeJSON(os.Stdout)
	}
	return report.writeTable(os.Stdout)
}

// clearEnvironment removes the variables that would configure the servers or Tenure's client.
func clearEnvironment() {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		if servers.IsSetting(name) {
			os.Unsetenv(name)
		}
	}
}

// requireDisk rejects a directory in memory, where a sync costs nothing.
func requireDisk(dir string) error {
	var filesystem unix.Statfs_t
	if err := unix.Statfs(dir, &filesystem); err != nil {
		return fmt.Errorf("cannot use --dir %s: %w", dir, err)
	}

	if kind := uint32(filesystem.Type); kind == unix.TMPFS_MAGIC || kind == unix.RAMFS_MAGIC {
		return fmt.Errorf("%s is in memory; set --dir to a directory on a disk", dir)
	}
	return nil
}
