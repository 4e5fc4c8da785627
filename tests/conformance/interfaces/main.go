// Command interfaces is the API client of `cargo xtask bench-interfaces`. Its argument names a job
// for $COUNT items. It reads the server, the CA and the user from etcdctl's environment variables.
package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	valueSize        = 200
	requestsInFlight = 16
	putsPerTxn       = 100
	keysPerLease     = 10
	leaseSeconds     = 600
)

var (
	ctx      = context.Background()
	count    = must(strconv.Atoi(os.Getenv("COUNT")))
	endpoint = os.Getenv("ETCDCTL_ENDPOINTS")
)

var jobs = map[string]func(){
	"connections": connections,
	"fill":        fill,
	"json-puts":   jsonPuts,
	"leases":      leases,
	"permissions": permissions,
	"puts":        puts,
	"roles":       roles,
	"script":      script,
}

func main() {
	if len(os.Args) != 2 || jobs[os.Args[1]] == nil {
		log.Fatal("expected the name of a job")
	}
	jobs[os.Args[1]]()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func key(number int) string {
	return fmt.Sprintf("key/%010d", number)
}

// value returns bytes that do not compress, and are the same in each run.
func value(number int) []byte {
	random := rand.New(rand.NewPCG(uint64(number), 0))
	value := make([]byte, valueSize)
	for i := range value {
		value[i] = byte(random.Uint32())
	}
	return value
}

func connect() *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint}}
	config.Username, config.Password, _ = strings.Cut(os.Getenv("ETCDCTL_USER"), ":")
	if file := os.Getenv("ETCDCTL_CACERT"); file != "" {
		config.TLS = must(transport.TLSInfo{TrustedCAFile: file}.ClientConfig())
	}
	return must(clientv3.New(config))
}

func concurrently(do func(number int)) {
	var workers sync.WaitGroup
	for first := range requestsInFlight {
		workers.Go(func() {
			for number := first; number < count; number += requestsInFlight {
				do(number)
			}
		})
	}
	workers.Wait()
}

// connections reads one key on each connection, after a login if there is a user.
func connections() {
	for range count {
		client := connect()
		must(client.Get(ctx, key(0)))
		check(client.Close())
	}
}

// fill writes the keys and then key/last, and prints the resulting revision.
func fill() {
	client := connect()
	for first := 0; first < count; first += putsPerTxn {
		var puts []clientv3.Op
		for number := first; number < min(first+putsPerTxn, count); number++ {
			puts = append(puts, clientv3.OpPut(key(number), string(value(number))))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
	fmt.Println(must(client.Put(ctx, "key/last", "")).Header.Revision)
}

func jsonPuts() {
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: requestsInFlight}}
	concurrently(func(number int) {
		body := must(json.Marshal(map[string][]byte{"key": []byte(key(number)), "value": value(number)}))
		response := must(client.Post("http://"+endpoint+"/v3/kv/put", "application/json", bytes.NewReader(body)))
		defer response.Body.Close()
		if text := must(io.ReadAll(response.Body)); response.StatusCode != http.StatusOK {
			log.Fatalf("%s: %s", response.Status, text)
		}
	})
}

func leases() {
	client := connect()
	concurrently(func(number int) {
		lease := must(client.Grant(ctx, leaseSeconds)).ID
		for i := number * keysPerLease; i < (number+1)*keysPerLease; i++ {
			must(client.Put(ctx, key(i), string(value(i)), clientv3.WithLease(lease)))
		}
		must(client.KeepAliveOnce(ctx, lease))
		must(client.Revoke(ctx, lease))
	})
}

func permissions() {
	client := connect()
	must(client.RoleAdd(ctx, "reader"))
	for number := range count {
		must(client.RoleGrantPermission(ctx, "reader", key(number), "", clientv3.PermissionType(clientv3.PermRead)))
	}
}

func puts() {
	client := connect()
	concurrently(func(number int) { must(client.Put(ctx, key(number), string(value(number)))) })
}

func roles() {
	client := connect()
	for number := range count {
		must(client.RoleAdd(ctx, fmt.Sprint("role", number)))
	}
}

// script prints puts for `kvraft client`.
func script() {
	for number := range count {
		fmt.Println("put", key(number), base64.StdEncoding.EncodeToString(value(number))[:valueSize])
	}
}
