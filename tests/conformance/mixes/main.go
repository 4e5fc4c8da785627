// Command mixes runs the clients that a seed draws against an empty store, and prints their
// outcomes as JSON. `cargo xtask check-memory` compares those of kvraft and etcd.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"log"
	"os"
	"strings"
	"time"
)

// The amount of work is fixed, so these timeouts only catch hangs.
const (
	requestTimeout = 2 * time.Minute
	mixTimeout     = 15 * time.Minute
)

var (
	seed      = flag.Uint64("seed", 0, "the seed of the mix")
	endpoints = flag.String("endpoints", "", "servers as host:port, the leader first; without them, only print the mix")
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func main() {
	flag.Parse()
	output := json.NewEncoder(os.Stdout)
	output.SetIndent("", "  ")
	drawn := drawMix(*seed)
	if *endpoints == "" {
		check(output.Encode(drawn))
		return
	}
	log.Printf("mix: %+v", drawn)
	ctx, cancel := context.WithTimeout(context.Background(), mixTimeout)
	defer cancel()
	r := newRun(ctx, drawn, strings.Split(*endpoints, ","))
	r.execute(ctx)
	check(output.Encode(r.report))
}
