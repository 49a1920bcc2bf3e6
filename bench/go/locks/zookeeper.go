// ZooKeeper, through the Lock of go-zookeeper/zk.

package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/go-zookeeper/zk"

	"example.org/tenure.git/bench/go/internal/servers"
)

// With the default backlog of 50, some of the clients that connect at once would time out.
const zookeeperConfig = `dataDir=%s
clientPortAddress=127.0.0.1
clientPort=%d
tickTime=2000
initLimit=10
syncLimit=5
forceSync=yes
maxClientCnxns=0
clientPortListenBacklog=1024
admin.enableServer=false
`

func zookeeperSystem(s *settings) system {
	return system{
		name:     "zookeeper",
		warmup:   s.jvmWarmup,
		compiles: true,
		installed: func() error {
			if _, err := os.Stat(s.zookeeperJar); err != nil {
				return fmt.Errorf("%w; install the Debian package zookeeper or set --zookeeper-jar", err)
			}
			return requireProgram(s.java, "install the Debian package default-jre-headless or set --java")
		},
		command: func(self *servers.Member, all []*servers.Member) ([]string, error) {
			return zookeeperCommand(s, self, all)
		},
		isLeader: isZookeeperLeader,
		connect:  connectZookeeper,
	}
}

// zookeeperCommand starts Java directly, because zkServer.sh would open a port for JMX.
func zookeeperCommand(s *settings, self *servers.Member, all []*servers.Member) ([]string, error) {
	config := fmt.Appendf(nil, zookeeperConfig, self.Dir, self.ClientPort)
	if len(all) > 1 {
		for _, peer := range all {
			// A member listens on the address in its own line.
			address := peer.PeerAddress()
			if peer == self {
				address = servers.Loopback(self.PeerPort)
			}
			config = fmt.Appendf(config, "server.%d=%s:%d\n", peer.ID, address, peer.ElectionPort)
		}
	}

	configFile := filepath.Join(self.Dir, "zoo.cfg")
	if err := os.WriteFile(configFile, config, 0o600); err != nil {
		return nil, err
	}
	if err := os.WriteFile(filepath.Join(self.Dir, "myid"), []byte(strconv.Itoa(self.ID)), 0o600); err != nil {
		return nil, err
	}

	logger := filepath.Join(filepath.Dir(s.zookeeperJar), "slf4j-simple.jar")
	return []string{
		s.java,
		"-Xmx1000m", // the default of zkServer.sh
		"-XX:+DisableAttachMechanism",
		"-XX:-UsePerfData",
		"-Dzookeeper.jmx.log4j.disable=true",
		"-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
		"-cp", s.zookeeperJar + ":" + logger,
		"org.apache.zookeeper.server.quorum.QuorumPeerMain", configFile,
	}, nil
}

func isZookeeperLeader(ctx context.Context, address string) (bool, error) {
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return false, err
	}
	defer connection.Close()
	defer context.AfterFunc(ctx, func() { connection.Close() })()

	if _, err := io.WriteString(connection, "srvr"); err != nil {
		return false, err
	}
	status, err := io.ReadAll(connection)
	return bytes.Contains(status, []byte("Mode: leader")), err
}

func connectZookeeper(ctx context.Context, address string, names []string) (*client, error) {
	connection, _, err := zk.Connect(strings.Split(address, ","), sessionTTL, zk.WithLogger(log.New(io.Discard, "", 0)))
	if err != nil {
		return nil, err
	}

	// The library takes no context. Closing the connection ends its calls.
	stop := context.AfterFunc(ctx, connection.Close)
	closeOnce := func() {
		if stop() {
			connection.Close()
		}
	}

	var locks []*zk.Lock
	for _, name := range names {
		locks = append(locks, zk.NewLock(connection, "/"+name, zk.WorldACL(zk.PermAll)))
	}
	do := func(lock int, work func()) error {
		if err := locks[lock].Lock(); err != nil {
			return err
		}
		work()
		return locks[lock].Unlock()
	}
	return &client{do: do, close: closeOnce}, nil
}
