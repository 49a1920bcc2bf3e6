// Tenure, through Lock.Do.

package main

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"strings"

	"example.org/tenure.git/bench/go/internal/servers"
	tenure "example.org/tenure.git/clients/go"
)

const tenureName = "tenure"

func tenureSystem(s *settings) system {
	return system{
		name:   tenureName,
		warmup: s.warmup,
		installed: func() error {
			return requireProgram(s.tenured, "run `cargo build --release --bin tenured` and set --tenured")
		},
		command:  servers.EtcdCommand(append([]string{s.tenured}, strings.Fields(s.tenuredFlags)...)...),
		isLeader: servers.IsEtcdLeader,
		connect:  connectTenure,
	}
}

func connectTenure(ctx context.Context, address string, names []string) (*client, error) {
	// Do only logs a failed release, whereas the other libraries return it.
	warnings := make(warningWriter, 1)
	logger := slog.New(slog.NewTextHandler(warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))

	db, err := tenure.Open(address, tenure.TTL(sessionTTL), tenure.Logger(logger))
	if err != nil {
		return nil, err
	}

	var locks []*tenure.Lock
	for _, name := range names {
		locks = append(locks, db.Lock(name))
	}
	do := func(lock int, work func()) error {
		err := locks[lock].Do(ctx, func(context.Context, *tenure.Locked) error {
			work()
			return nil
		})

		select {
		case warning := <-warnings:
			return errors.Join(err, warning)
		default:
			return err
		}
	}
	return &client{do: do, close: func() { db.Close() }}, nil
}

// warningWriter turns log records into errors. It drops those for which it has no room.
type warningWriter chan error

func (w warningWriter) Write(record []byte) (int, error) {
	// A late renewal fails no call, and the other libraries would not report it.
	if strings.Contains(string(record), "connection suspended") {
		return os.Stderr.Write(record)
	}

	select {
	case w <- errors.New(strings.TrimSpace(string(record))):
	default:
	}
	return len(record), nil
}
