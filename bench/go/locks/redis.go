// Redis, through bsm/redislock.

package main

import (
	"context"
	"strconv"
	"time"

	"github.com/bsm/redislock"
	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"

	"example.org/tenure.git/bench/go/internal/servers"
)

func redisSystem(s *settings) system {
	// The library would log each refused connection while the server starts.
	logging.Disable()

	return system{
		name:   "redis",
		warmup: s.warmup,
		installed: func() error {
			return requireProgram(s.redis, "install the Debian package redis-server or set --redis-server")
		},
		command: func(self *servers.Member, _ []*servers.Member) ([]string, error) {
			return []string{
				s.redis,
				"--bind", "127.0.0.1",
				"--port", strconv.Itoa(self.ClientPort),
				"--dir", self.Dir,
				"--appendonly", "yes",
				"--appendfsync", "always",
				"--save", "",
			}, nil
		},
		connect: func(ctx context.Context, address string, names []string) (*client, error) {
			return connectRedis(ctx, address, names, s.redisRetry), nil
		},
	}
}

func connectRedis(ctx context.Context, address string, names []string, retry time.Duration) *client {
	connection := redis.NewClient(&redis.Options{Addr: address, Protocol: 2, PoolSize: len(names), ReadTimeout: sessionTTL})
	locks := redislock.New(connection)
	options := &redislock.Options{RetryStrategy: redislock.LinearBackoff(retry)}

	// Without a deadline, a waiter gives up after one TTL. Redis has no queue, so a waiter may starve
	// for a whole measurement.
	ctx, cancel := context.WithTimeout(ctx, 24*time.Hour)

	do := func(lock int, work func()) error {
		held, err := locks.Obtain(ctx, names[lock], sessionTTL, options)
		if err != nil {
			return err
		}
		work()
		return held.Release(ctx)
	}
	closeAll := func() {
		cancel()
		connection.Close()
	}
	return &client{do: do, close: closeAll}
}
