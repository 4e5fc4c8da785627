package runbooks

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
)

// logLineCount is the number of lines that a failed test prints from each log.
const logLineCount = 15

// A process is one run of a server.
type process struct {
	name    string
	command *exec.Cmd
	logPath string
	exited  chan struct{}
	// mayExit is false while an exit would fail the test.
	mayExit bool
}

// spawn starts a program, and kills it when the test ends.
func (s *site) spawn(name, program string, arguments ...string) *process {
	s.Helper()
	log, err := os.CreateTemp(s.dir, name+"-*.log")
	s.check(err)
	defer log.Close()
	command := exec.Command(program, arguments...)
	command.Dir, command.Stdout, command.Stderr = s.dir, log, log
	// No inherited environment, because etcd reads settings from variables.
	command.Env = append([]string{}, s.environment...)
	s.check(command.Start())
	p := &process{name: name, command: command, logPath: log.Name(), exited: make(chan struct{})}
	go func() {
		command.Wait()
		close(p.exited)
	}()
	s.processes = append(s.processes, p)
	s.Cleanup(func() {
		command.Process.Kill()
		<-p.exited
	})
	return p
}

func (p *process) hasExited() bool {
	select {
	case <-p.exited:
		return true
	default:
		return false
	}
}

func (p *process) log() string {
	text, err := os.ReadFile(p.logPath)
	if err != nil {
		return err.Error()
	}
	return string(text)
}

// end sends a signal to all processes at once, and waits until they have exited.
func (s *site) end(signal syscall.Signal, processes ...*process) {
	s.Helper()
	for _, p := range processes {
		err := p.command.Process.Signal(signal)
		if !p.mayExit {
			s.check(err)
		}
		p.mayExit = true
	}
	for _, p := range processes {
		s.awaitExit(p)
	}
}

func (s *site) awaitExit(p *process) {
	s.Helper()
	p.mayExit = true
	s.await(p.name+" to exit", func() error {
		if !p.hasExited() {
			return errors.New("it is still running")
		}
		return nil
	})
}

// printLogs prints the end of each log, in the order of the starts.
func (s *site) printLogs() {
	for _, p := range s.processes {
		lines := strings.Split(strings.TrimSpace(p.log()), "\n")
		lines = lines[max(0, len(lines)-logLineCount):]
		s.Logf("%s:\n%s", filepath.Base(p.logPath), strings.Join(lines, "\n"))
	}
}

// try runs a shell script in the site's directory, and returns its output as the error.
func (s *site) try(script string) error {
	command := exec.Command("sh", "-ec", script)
	command.Dir = s.dir
	if output, err := command.CombinedOutput(); err != nil {
		return errors.New(script + ": " + err.Error() + "\n" + string(output))
	}
	return nil
}

// shell runs a script that must succeed.
func (s *site) shell(script string) {
	s.Helper()
	s.check(s.try(script))
}
