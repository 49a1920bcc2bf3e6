// etcd, through concurrency.Mutex.

package main

import (
	"context"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"

	"example.org/tenure.git/bench/go/internal/servers"
)

func etcdSystem(s *settings) system {
	return system{
		name:   "etcd",
		warmup: s.warmup,
		installed: func() error {
			return requireProgram(s.etcd, "run .ci/fetch/etcd-newest.sh and set --etcd, or install the Debian package etcd-server")
		},
		command: func(self *servers.Member, all []*servers.Member) ([]string, error) {
			return self.EtcdCommand(s.etcd, all), nil
		},
		isLeader: isEtcdLeader,
		connect:  connectEtcd,
	}
}

func dialEtcd(ctx context.Context, address string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: strings.Split(address, ","), Context: ctx, Logger: zap.NewNop()})
}

func isEtcdLeader(ctx context.Context, address string) (bool, error) {
	connection, err := dialEtcd(ctx, address)
	if err != nil {
		return false, err
	}
	defer connection.Close()

	status, err := connection.Status(ctx, address)
	if err != nil {
		return false, err
	}
	return status.Leader == status.Header.MemberId, nil
}

func connectEtcd(ctx context.Context, address string, names []string) (*client, error) {
	connection, err := dialEtcd(ctx, address)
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
