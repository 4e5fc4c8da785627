// Command go is the client table's program for etcd's Go client. ../README.md has the protocol.
// It must compile with every release from 3.4 on.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	config := clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")}
	if len(os.Args) > 2 {
		config.Username = "root"
		config.Password = os.Args[2]
	}
	client := must(clientv3.New(config))
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		switch command, name := words[0], words[1]; command {
		case "get", "put":
			go request(client, command, name, time.Duration(must(strconv.Atoi(words[2])))*time.Second)
		case "watch":
			go watch(client, name, must(strconv.ParseUint(words[2], 10, 64)))
		case "lease":
			go keepAlive(client, must(strconv.ParseInt(name, 10, 64)), must(strconv.ParseUint(words[2], 10, 64)))
		}
	}
}

func request(client *clientv3.Client, command, key string, timeout time.Duration) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	var err error
	if command == "get" {
		_, err = client.Get(ctx, key)
	} else {
		_, err = client.Put(ctx, key, "")
	}
	if err != nil {
		fmt.Printf("failed %s %q\n", key, err)
	} else {
		fmt.Println("ok", key)
	}
}

// shiftBalancer sends a request half of the time. With a fixed number of calls per attempt, the
// round-robin balancer could skip a member forever.
func shiftBalancer(client *clientv3.Client) {
	if rand.N(2) == 0 {
		must(client.Get(context.Background(), "shift"))
	}
}

func watch(client *clientv3.Client, prefix string, member uint64) {
	responses := watchOn(client, prefix, member)
	fmt.Println("watching", prefix)
	for response := range responses {
		if err := response.Err(); err != nil {
			fmt.Printf("ended %s %q\n", prefix, err)
			return
		}
		if len(response.Events) == 0 {
			fmt.Println("empty", prefix)
		}
		for _, event := range response.Events {
			fmt.Println("event", prefix, event.Kv.ModRevision)
		}
	}
	fmt.Println("ended", prefix, "the channel is closed")
}

func watchOn(client *clientv3.Client, prefix string, member uint64) clientv3.WatchChan {
	for {
		watcher := clientv3.NewWatcher(client)
		responses := watcher.Watch(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if created := <-responses; created.Header.GetMemberId() == member {
			return responses
		}
		watcher.Close()
		shiftBalancer(client)
	}
}

func keepAlive(client *clientv3.Client, ttl int64, member uint64) {
	renewals := keepAliveOn(client, must(client.Grant(context.Background(), ttl)).ID, member)
	fmt.Println("renewed")
	for range renewals {
		fmt.Println("renewed")
	}
	fmt.Println("lost")
}

func keepAliveOn(client *clientv3.Client, id clientv3.LeaseID, member uint64) <-chan *clientv3.LeaseKeepAliveResponse {
	for {
		lessor := clientv3.NewLease(client)
		renewals := must(lessor.KeepAlive(context.Background(), id))
		if first := <-renewals; first != nil && first.MemberId == member {
			return renewals
		}
		lessor.Close()
		shiftBalancer(client)
	}
}
