// Package options has what the tests are told on their command line.
package options

import (
	"context"
	"flag"
	"fmt"
	"io"
	"os"
	"strings"
	"time"
)

var (
	endpoints = flag.String("endpoints", "", "where the servers listen: HOST:PORT,...")
	untilEOF  = flag.Bool("load-until-eof", false,
		"let a test under load work until standard input ends, instead of two seconds")
)

// Endpoints gives the addresses of the servers, none if they were not told.
func Endpoints() []string {
	return strings.FieldsFunc(*endpoints, func(letter rune) bool { return letter == ',' })
}

// Load gives a context that is done when there was enough load. Whoever kills servers meanwhile
// begins when it reads "under load", and says when all of them are back.
func Load() context.Context {
	fmt.Println("under load")
	ctx, end := context.WithCancel(context.Background())
	if !*untilEOF {
		time.AfterFunc(2*time.Second, end)
		return ctx
	}
	go func() {
		io.Copy(io.Discard, os.Stdin)
		end()
	}()
	return ctx
}

// Patience is how long a test may take: it only ends one that would hang.
func Patience() time.Duration {
	if *untilEOF {
		return 10 * time.Minute
	}
	return time.Minute
}
