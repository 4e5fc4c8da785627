// Command mistakes runs a small service that makes one common mistake with etcd, or its corrected
// version. Each runs until it is stopped:
//
//	kvraft chaos --seeds 0..10 --until-judged -- mistakes watch-gap faulty
package main

import (
	"context"
	"log"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// pace is the pause between the operations of a service, and before a retry.
const pace = 200 * time.Millisecond

var services = map[string]func(client *clientv3.Client, isCorrected bool){
	"watch-gap":            followWithoutGap,
	"leaderless-watch":     followWhileThereIsALeader,
	"unhandled-compaction": followAcrossCompaction,
	"lost-registration":    stayRegistered,
	"duplicate-write":      enqueueJobs,
	"usage-counter":        countUsage,
	"unfenced-lock":        takeTurns,
	"two-leaders":          publishAsLeader,
	"lost-update":          assignTasks,
	"lost-create":          batchTasks,
	"stale-read":           serveLogins,
	"silent-watch":         followAcrossPartition,
	"abandoned-campaign":   standBy,
}

func main() {
	if len(os.Args) != 3 || services[os.Args[1]] == nil ||
		(os.Args[2] != "faulty" && os.Args[2] != "corrected") {
		log.Fatal("usage: mistakes SERVICE faulty|corrected")
	}
	endpoints := strings.Split(os.Getenv("ETCD_ENDPOINTS"), ",")
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}
	services[os.Args[1]](client, os.Args[2] == "corrected")
}

// retry calls attempt, with a timeout, until it succeeds.
func retry[T any](attempt func(context.Context) (T, error)) T {
	for {
		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		result, err := attempt(ctx)
		cancel()
		if err == nil {
			return result
		}
		log.Print(err)
		time.Sleep(pace / 4)
	}
}
