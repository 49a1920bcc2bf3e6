// Writes and reads with etcd's own client until its input ends, and says `ok` for each round. The environment says how it is
// let in: CACERT, CERT and KEY, perhaps LOGIN and
// PASSWORD, and ROW, the key to write.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"os"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

func main() {
	authority, err := os.ReadFile(os.Getenv("CACERT"))
	if err != nil {
		panic(err)
	}
	access := &tls.Config{RootCAs: x509.NewCertPool()}
	access.RootCAs.AppendCertsFromPEM(authority)
	pair, err := tls.LoadX509KeyPair(os.Getenv("CERT"), os.Getenv("KEY"))
	if err != nil {
		panic(err)
	}
	access.Certificates = []tls.Certificate{pair}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Getenv("ENDPOINTS"), ","), TLS: access, Logger: zap.NewNop(),
		Username: os.Getenv("LOGIN"), Password: os.Getenv("PASSWORD"), DialTimeout: 10 * time.Second,
	})
	if err != nil {
		panic(err)
	}
	var over atomic.Bool
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		over.Store(true)
	}()
	for round := 0; !over.Load(); round++ {
		if err := once(client, fmt.Sprint(round)); err != nil {
			fmt.Println("fails:", strings.ReplaceAll(err.Error(), "\n", " "))
		} else {
			fmt.Println("ok")
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func once(client *clientv3.Client, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	if _, err := client.Put(ctx, os.Getenv("ROW"), value); err != nil {
		return err
	}
	found, err := client.Get(ctx, os.Getenv("ROW"))
	if err == nil && string(found.Kvs[0].Value) != value {
		err = fmt.Errorf("read %q instead of %q", found.Kvs[0].Value, value)
	}
	return err
}
