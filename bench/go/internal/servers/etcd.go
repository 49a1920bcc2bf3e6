// Servers that take etcd's flags and serve its API: etcd and Tenure.

package servers

import (
	"context"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// EtcdCommand returns the command of a server that takes etcd's flags. They follow the given words.
func EtcdCommand(words ...string) Command {
	return func(self *Member, all []*Member) ([]string, error) {
		var peers []string
		for _, peer := range all {
			peers = append(peers, peer.Name()+"=http://"+peer.PeerAddress())
		}

		advertised := self.Address()
		if self.IsFar {
			advertised = Loopback(self.FarClientPort)
		}
		return append(slices.Clone(words),
			"--name="+self.Name(),
			"--data-dir="+self.Dir,
			"--listen-client-urls=http://"+self.Address(),
			"--advertise-client-urls=http://"+advertised,
			"--listen-peer-urls=http://"+Loopback(self.PeerPort),
			"--initial-advertise-peer-urls=http://"+self.PeerAddress(),
			"--initial-cluster="+strings.Join(peers, ","),
		), nil
	}
}

// DialEtcd returns etcd's client for addresses that are separated by commas. It works until ctx ends.
func DialEtcd(ctx context.Context, addresses string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{Endpoints: strings.Split(addresses, ","), Context: ctx, Logger: zap.NewNop()})
}

// IsEtcdLeader reports whether the member at an address leads.
func IsEtcdLeader(ctx context.Context, address string) (bool, error) {
	connection, err := DialEtcd(ctx, address)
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
