package runbooks

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"

	"kvraft/conformance/launcher"
)

// A process is one run of a server.
type process struct {
	*launcher.Process
	name string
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
	command.Dir = s.dir
	// No inherited environment, because etcd reads settings from variables.
	command.Env = append([]string{}, s.environment...)
	started, err := launcher.Start(command, log.Name())
	s.check(err)
	s.Cleanup(started.Kill)
	p := &process{Process: started, name: name}
	s.processes = append(s.processes, p)
	return p
}

// end sends a signal to all processes at once, and waits until they have exited.
func (s *site) end(signal syscall.Signal, processes ...*process) {
	s.Helper()
	for _, p := range processes {
		err := p.Command.Process.Signal(signal)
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
		if !p.HasExited() {
			return errors.New("it is still running")
		}
		return nil
	})
}

// printLogs prints the end of each log, in the order of the starts.
func (s *site) printLogs() {
	for _, p := range s.processes {
		s.Logf("%s:\n%s", filepath.Base(p.LogPath), p.Tail())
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
