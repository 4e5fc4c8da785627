package integration

import (
	"cmp"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
)

// Bridge passes connections on to a server, until a test says otherwise.
type Bridge struct {
	listener net.Listener
	target   string
	isHole   atomic.Bool
	all      sync.WaitGroup

	mu sync.Mutex
	// Both ends of each connection.
	open map[net.Conn]net.Conn
	// Closed while new connections are passed on.
	passes chan struct{}
	ended  chan struct{}
	// Servers whose connections are not taken.
	refused map[*Member]bool
}

func newBridge(listener net.Listener, target string) *Bridge {
	b := &Bridge{
		listener: listener, target: target,
		open:    map[net.Conn]net.Conn{},
		refused: map[*Member]bool{},
		passes:  make(chan struct{}), ended: make(chan struct{}),
	}
	close(b.passes)
	b.all.Go(b.serve)
	return b
}

func (b *Bridge) serve() {
	for {
		from, err := b.listener.Accept()
		if err != nil {
			return
		}
		b.all.Go(func() { b.pass(from) })
	}
}

func (b *Bridge) pass(from net.Conn) {
	defer from.Close()
	b.mu.Lock()
	passes := b.passes
	b.mu.Unlock()
	select {
	case <-passes:
	case <-b.ended:
		return
	}
	to, err := net.Dial("tcp", b.target)
	if err != nil {
		return
	}
	defer to.Close()
	b.mu.Lock()
	select {
	case <-b.ended:
		b.mu.Unlock()
		return
	default:
	}
	if b.isRefused(from) {
		b.mu.Unlock()
		return
	}
	b.open[from] = to
	b.mu.Unlock()
	defer func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		delete(b.open, from)
	}()
	var back sync.WaitGroup
	back.Go(func() {
		io.Copy(from, source{to, b})
		from.Close()
	})
	io.Copy(to, source{from, b})
	to.Close()
	back.Wait()
}

// source gives nothing more once its bridge is a hole. As in etcd's tests, which rely on it, what a
// connection waits for at that moment still arrives.
type source struct {
	from   net.Conn
	bridge *Bridge
}

func (s source) Read(data []byte) (int, error) {
	if s.bridge.isHole.Load() {
		_, err := io.Copy(io.Discard, s.from)
		return 0, cmp.Or(err, io.EOF)
	}
	return s.from.Read(data)
}

// Close ends the bridge.
func (b *Bridge) Close() {
	b.listener.Close()
	b.mu.Lock()
	select {
	case <-b.ended:
	default:
		close(b.ended)
	}
	b.mu.Unlock()
	b.DropConnections()
	b.all.Wait()
}

// DropConnections closes all connections; there may be others at once.
func (b *Bridge) DropConnections() { b.drop(func(net.Conn) bool { return true }) }

func (b *Bridge) drop(wanted func(net.Conn) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for from, to := range b.open {
		if wanted(from) {
			from.Close()
			to.Close()
		}
	}
}

// PauseConnections makes new connections wait.
func (b *Bridge) PauseConnections() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.passes = make(chan struct{})
}

// UnpauseConnections passes them on.
func (b *Bridge) UnpauseConnections() {
	b.mu.Lock()
	defer b.mu.Unlock()
	select {
	case <-b.passes:
	default:
		close(b.passes)
	}
}

// Blackhole loses everything from now on, while connections stay open.
func (b *Bridge) Blackhole() { b.isHole.Store(true) }

// Unblackhole closes the open connections, and passes new ones on again.
func (b *Bridge) Unblackhole() {
	b.DropConnections()
	b.isHole.Store(false)
}

func (b *Bridge) refuse(m *Member) {
	b.mu.Lock()
	b.refused[m] = true
	b.mu.Unlock()
	b.drop(b.isRefused)
}

func (b *Bridge) accept(m *Member) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.refused, m)
}

// isRefused finds out which server has made a connection.
func (b *Bridge) isRefused(connection net.Conn) bool {
	if len(b.refused) == 0 {
		return false
	}
	socket := socketOf(connection)
	for m := range b.refused {
		if socket != "" && m.ownsSocket(socket) {
			return true
		}
	}
	return false
}

// socketOf gives what the kernel calls the other end of a connection.
func socketOf(connection net.Conn) string {
	port := func(address net.Addr) string {
		return fmt.Sprintf("0100007F:%04X", address.(*net.TCPAddr).Port)
	}
	ends := port(connection.RemoteAddr()) + " " + port(connection.LocalAddr())
	table, _ := os.ReadFile("/proc/net/tcp")
	for line := range strings.Lines(string(table)) {
		if fields := strings.Fields(line); len(fields) > 9 && fields[1]+" "+fields[2] == ends {
			return "socket:[" + fields[9] + "]"
		}
	}
	return ""
}

func (m *Member) ownsSocket(socket string) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.process == nil {
		return false
	}
	files, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", m.process.Command.Process.Pid))
	for _, file := range files {
		if name, _ := os.Readlink(file); name == socket {
			return true
		}
	}
	return false
}
