// Package launcher reserves ports and runs server processes, for all Go tests. It imports only the
// standard library, because xtask also copies it into the module of etcd's tests.
package launcher

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync/atomic"
	"time"
)

// Ports are claimed in blocks, as in the crate kvraft-ports: the process that listens on the first
// port of a block owns the others. A port that the system chooses could also go to a connection.
const (
	firstPort  = 10_000
	blockSize  = 50
	blockCount = 440
)

const tailLineCount = 25

var claimCount atomic.Int64

// Test is the common part of testing.TB and etcd's testutil.TB.
type Test interface {
	Cleanup(func())
	Fatal(...any)
}

// Address returns the loopback address with this port.
func Address(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// ClaimPorts reserves at least two free ports, until the listener is closed or the test ends.
func ClaimPorts(t Test) ([]int, net.Listener) {
	for range blockCount {
		first := firstPort + (os.Getpid()+int(claimCount.Add(1)))%blockCount*blockSize
		claim, err := net.Listen("tcp", Address(first))
		if err != nil {
			continue
		}
		t.Cleanup(func() { claim.Close() })
		var ports []int
		for port := first + 1; port < first+blockSize; port++ {
			if listener, err := net.Listen("tcp", Address(port)); err == nil {
				listener.Close()
				ports = append(ports, port)
			}
		}
		if len(ports) >= 2 {
			return ports, claim
		}
	}
	t.Fatal("no block of ports is free")
	return nil, nil
}

// A Process is one run of a program.
type Process struct {
	Command *exec.Cmd
	// Exited is closed when the process has exited.
	Exited  chan struct{}
	LogPath string
}

// Start starts the command, and appends its output to a file.
func Start(command *exec.Cmd, logPath string) (*Process, error) {
	log, err := os.OpenFile(logPath, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	command.Stdout = log
	command.Stderr = log
	if err := command.Start(); err != nil {
		return nil, err
	}
	p := &Process{Command: command, Exited: make(chan struct{}), LogPath: logPath}
	go func() {
		command.Wait()
		close(p.Exited)
	}()
	return p, nil
}

// Kill kills the process, and waits for its exit.
func (p *Process) Kill() {
	p.Command.Process.Kill()
	<-p.Exited
}

func (p *Process) HasExited() bool {
	select {
	case <-p.Exited:
		return true
	default:
		return false
	}
}

// Await retries attempt until it succeeds, the process exits, or the timeout has passed.
func (p *Process) Await(timeout time.Duration, attempt func() error) error {
	for start := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		switch err := attempt(); {
		case err == nil:
			return nil
		case p.HasExited():
			return fmt.Errorf("the server has exited: %v", p.Command.ProcessState)
		case time.Since(start) > timeout:
			return fmt.Errorf("the server does not respond: %w", err)
		}
	}
}

// Dial returns nil if the address accepts a connection.
func Dial(address string) error {
	connection, err := net.Dial("tcp", address)
	if err != nil {
		return err
	}
	return connection.Close()
}

// Log returns the contents of the log file, or the error of reading it.
func (p *Process) Log() string {
	text, err := os.ReadFile(p.LogPath)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// Tail returns the last lines of the log.
func (p *Process) Tail() string {
	lines := strings.Split(strings.TrimSpace(p.Log()), "\n")
	return strings.Join(lines[max(0, len(lines)-tailLineCount):], "\n")
}
