// etcd, through concurrency.Mutex.

package main

import (
	"context"

	"go.etcd.io/etcd/client/v3/concurrency"

	"example.org/tenure.git/bench/go/internal/servers"
)

func etcdSystem(s *settings) system {
	return system{
		name:   "etcd",
		warmup: s.warmup,
		installed: func() error {
			return requireProgram(s.etcd, "run .ci/fetch/etcd-newest.sh and set --etcd, or install the Debian package etcd-server")
		},
		command:  servers.EtcdCommand(s.etcd),
		isLeader: servers.IsEtcdLeader,
		connect:  connectEtcd,
	}
}

func connectEtcd(ctx context.Context, address string, names []string) (*client, error) {
	connection, err := servers.DialEtcd(ctx, address)
	if err != nil {
		return nil, err
	}
	session, err := concurrency.NewSession(connection, concurrency.WithTTL(int(sessionTTL.Seconds())))
	if err != nil {
		connection.Close()
		return nil, err
	}

	var mutexes []*concurrency.Mutex
	for _, name := range names {
		mutexes = append(mutexes, concurrency.NewMutex(session, name))
	}
	do := func(lock int, work func()) error {
		if err := mutexes[lock].Lock(ctx); err != nil {
			return err
		}
		work()
		return mutexes[lock].Unlock(ctx)
	}
	closeAll := func() {
		session.Close()
		connection.Close()
	}
	return &client{do: do, close: closeAll}, nil
}
