package runbooks

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"sync"
	"time"
)

const configMaps = "/api/v1/namespaces/default/configmaps"

// A load is a client that creates one object after another, and a client that watches them.
type load struct {
	api        *apiServer
	isStopping chan struct{}
	writer     sync.WaitGroup

	// mutex guards the remaining fields.
	mutex    sync.Mutex
	written  []metadata
	watched  []metadata
	watchErr error
	// pause is the longest time between two acknowledged writes.
	pause time.Duration
}

func (a *apiServer) startLoad() *load {
	l := &load{api: a, isStopping: make(chan struct{})}
	var list object
	a.get(configMaps, &list)
	go l.watch(a.Context(), list.Metadata.ResourceVersion)
	l.writer.Go(func() { l.write(a.Context()) })
	return l
}

// write stops only after an acknowledged write, so that no outcome is unknown.
func (l *load) write(ctx context.Context) {
	last := time.Now()
	for number := 0; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		created, err := l.api.create(configMaps, fmt.Sprint("load-", number), `"data": {}`)
		if err != nil {
			continue
		}
		l.mutex.Lock()
		l.written = append(l.written, created)
		l.pause = max(l.pause, time.Since(last))
		l.mutex.Unlock()
		last = time.Now()
		number++
		select {
		case <-l.isStopping:
			return
		default:
		}
	}
}

// watch resumes after the last event whenever the stream ends, as client-go does. It never lists
// again, so an expired resource version is an error.
func (l *load) watch(ctx context.Context, version string) {
	for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		response, err := l.api.send(ctx, "GET", configMaps+"?watch=1&resourceVersion="+version, "")
		if err != nil {
			continue
		}
		events := json.NewDecoder(response.Body)
		for response.StatusCode == http.StatusOK {
			var event struct {
				Type   string
				Object struct {
					object
					Message string
				}
			}
			if events.Decode(&event) != nil {
				break
			}
			l.mutex.Lock()
			if event.Type == "ADDED" {
				l.watched = append(l.watched, event.Object.Metadata)
				version = event.Object.Metadata.ResourceVersion
			} else {
				l.watchErr = fmt.Errorf("watch: %s: %s", event.Type, event.Object.Message)
			}
			l.mutex.Unlock()
		}
		response.Body.Close()
	}
}

func (l *load) counts() (written, watched int) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.api.check(l.watchErr)
	return len(l.written), len(l.watched)
}

// awaitWrites waits for 20 more writes.
func (l *load) awaitWrites() {
	before, _ := l.counts()
	l.api.await("writes", func() error {
		if written, _ := l.counts(); written < before+20 {
			return fmt.Errorf("only %d have been acknowledged", written-before)
		}
		return nil
	})
}

// finish stops the writer, and checks that the watcher has received each write once and in order.
// It returns the written objects by UID, and the pause.
func (l *load) finish() (map[string]metadata, time.Duration) {
	close(l.isStopping)
	l.writer.Wait()
	l.api.await("the watcher", func() error {
		if written, watched := l.counts(); watched < written {
			return fmt.Errorf("it has %d of %d events", watched, written)
		}
		return nil
	})
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.api.equal("the watched objects", l.watched, l.written)
	objects := map[string]metadata{}
	for _, written := range l.written {
		objects[written.UID] = written
	}
	return objects, l.pause
}
