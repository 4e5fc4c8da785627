package runbooks

// The steps of a sequence follow the Kubernetes guide, but may forget to change values afterwards.

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
)

// A step returns false, without a change, if it does not apply. Repetitions are weights.
var sequenceSteps = []func(*sequence) bool{
	(*sequence).upgrade, (*sequence).upgrade,
	(*sequence).rollBack, (*sequence).rollBack,
	(*sequence).scale,
	(*sequence).reinstall,
	(*sequence).backUpContinuously,
	(*sequence).restoreBackup, (*sequence).restoreBackup,
	(*sequence).failMinority,
	(*sequence).failAll, (*sequence).failAll, (*sequence).failAll,
}

func (s *sequence) installEmpty() {
	s.Log("step: install")
	r := chartRevision{chart: currentChart, image: currentImage, state: "new"}
	r.replicas = draw(s, 1, 3, 3, 3, 5)
	r.hold = draw(s, 0, 0, releasedVersion-1)
	r.hasPassword = s.drawPassword()
	if draw(s, true, false) {
		r.chart = releasedChart
		r.image = releasedImage
		r.hold = releasedVersion
	}
	s.record(r)
	s.model.begin(nil, 0, false)
	s.startEmptyPods()
}

// startEmptyPods starts a cluster that needs all its members. Some are late, and one may crash.
func (s *sequence) startEmptyPods() {
	servers := s.current.servers()
	if draw(s, true, false) {
		late := s.drawServers(len(servers) - 1)
		crashed := s.drawServers(1)
		s.Log("   late:", late, "crashed:", crashed)
		s.createPods(except(servers, late...)...)
		if len(late) > 0 {
			s.expectUnavailable()
		}
		s.createPods(late...)
		s.awaitLogLine(draw(s, "", "restoring the backup", "fetching the restored", "restored the"))
		s.deletePods(syscall.SIGKILL, crashed...)
	}
	s.createPods(servers...)
	s.createPods(backupPod)
}

// awaitLogLine waits until any server has logged a text, or is ready.
func (s *sequence) awaitLogLine(text string) {
	hasLogged := func(name string) bool {
		return s.isReady(name) || strings.Contains(s.pods[name].process.Log(), text)
	}
	s.judgeUntil(text, func() error {
		return pendingUnless(slices.ContainsFunc(s.current.servers(), hasLogged))
	})
}

// drawPassword may enable authentication. It stays enabled, because later backups contain it.
func (s *sequence) drawPassword() bool {
	s.model.hasPassword = s.model.hasPassword || s.random.IntN(4) == 0
	return s.model.hasPassword
}

func (s *sequence) loginFlag() string {
	if s.current.hasPassword {
		return " --user root:" + sequencePassword
	}
	return ""
}

func (s *sequence) upgrade() bool {
	r := s.current
	r.chart = currentChart
	r.image = draw(s, r.image, currentImage, currentImage)
	r.state = draw(s, r.state, "existing")
	r.restore = draw(s, r.restore, nil, draw(s, s.points...))
	if r == s.current || r.restore != nil && strings.Contains(r.restore.values, `"`+r.backup+`"`) {
		return false
	}
	s.Log("step: upgrade")
	s.apply(r)
	return true
}

func (s *sequence) rollBack() bool {
	r := draw(s, s.revisions...)
	if r == s.current || r.replicas != s.current.replicas {
		return false
	}
	s.Log("step: roll back")
	s.apply(r)
	return true
}

func (s *sequence) scale() bool {
	r := s.current
	r.replicas = draw(s, 1, 2, 3, 3, 5)
	if r.replicas == s.current.replicas {
		return false
	}
	s.Log("step: scale")
	for _, name := range except(r.servers(), s.current.servers()...) {
		r.state = "existing"
		if draw(s, true, false) {
			s.loseVolumes(name)
		}
		s.changeMembers("kvraft-0", addMember(name), "exist")
	}
	for _, name := range slices.Backward(except(s.current.servers(), r.servers()...)) {
		s.changeMembers("kvraft-0", "member remove "+name, "no member")
	}
	s.apply(r)
	return true
}

// changeMembers retries a command. An error with the text `done` means that it has taken effect.
func (s *sequence) changeMembers(name, command, done string) {
	s.judgeUntil(command, func() error {
		output, err := s.execute(s.inPod(name, command+s.loginFlag()) + " 2>&1")
		if strings.Contains(output, done) {
			return nil
		}
		return err
	})
}

func (s *sequence) reinstall() bool {
	s.Log("step: reinstall on the same volumes")
	s.uninstall()
	s.apply(s.current)
	return true
}

func (s *sequence) newLocation() string {
	s.serial++
	return fmt.Sprint("s3://backups/", s.subnet, s.serial)
}

func (s *sequence) addPoint(location, more string, isNewest bool) {
	values := fmt.Sprintf("location: %q%s", location, more)
	s.points = append(s.points, &restorePoint{values, s.model.lifetime, len(s.model.keys), isNewest})
}

func (s *sequence) takeSnapshot() {
	location := s.newLocation() + ".db"
	s.until(fmt.Sprint(strings.ReplaceAll(s.bucketVariables, "\n", " "),
		" kvraft backup --overwrite ", location, s.loginFlag(),
		" --endpoints ", s.podIP("kvraft-0"), ":2379"))
	s.addPoint(location, "", false)
	s.settle()
}

// provideBackup gives each cluster its own prefix, because the model has one history per prefix.
func (s *sequence) provideBackup() {
	r := s.current
	if s.backupOwners[r.backup] != s.model.lifetime {
		r.backup = s.newLocation()
		s.backupOwners[r.backup] = s.model.lifetime
		s.apply(r)
	}
}

func (s *sequence) backUpContinuously() bool {
	s.Log("step: back up")
	s.provideBackup()
	revision := s.awaitBackup()
	s.addPoint(s.current.backup, fmt.Sprint(", revision: ", revision), false)
	s.write("kvraft-0")
	s.awaitBackup()
	s.addPoint(s.current.backup, "", true)
	return true
}

func (s *sequence) awaitBackup() int64 {
	s.awaitReady("kvraft-0")
	var found *sample
	s.judgeUntil("the backup", func() error {
		p := s.pods[backupPod].pod
		if probe := p.Spec.Containers[0].ReadinessProbe; probe != nil {
			if _, err := s.send(s.portURL(p, probe.HTTPGet.Port)+probe.HTTPGet.Path, "", nil); err != nil {
				return err
			}
		}
		found = s.readLocally("kvraft-0")
		return pendingUnless(found != nil && s.hasBackedUp(found.revision))
	})
	return found.revision
}

func (s *sequence) restoreBackup() bool {
	s.Log("step: restore")
	r := s.current
	if r.chart != releasedChart || draw(s, true, false) {
		r.chart = currentChart
		r.image = currentImage
		r.hasPassword = s.drawPassword()
	}
	r.restore = draw(s, s.points...)
	r.backup = ""
	r.replicas = draw(s, r.replicas, 3)
	s.uninstall()
	s.loseVolumes(serverPods...)
	s.record(r)
	s.expectRestore()
	return true
}

func (s *sequence) expectRestore() {
	point := s.current.restore
	keys := point.source.keys
	if !point.isNewest {
		keys = keys[:point.count]
	}
	s.model.begin(keys, point.count, true)
	s.startEmptyPods()
}

func (s *sequence) failMinority() bool {
	failed := s.drawServers((s.current.replicas - 1) / 2)
	if len(failed) == 0 {
		return false
	}
	s.Log("step: lose volumes of a running cluster:", failed)
	s.deletePods(syscall.SIGKILL, failed...)
	s.loseVolumes(failed...)
	s.write(except(s.current.servers(), failed...)[0])
	s.createPods(failed...)
	return true
}

// failAll kills all servers. Any of them may lag, lose their volumes, or return late.
func (s *sequence) failAll() bool {
	servers := s.current.servers()
	lost := s.drawServers(len(servers))
	late := s.drawServers(len(servers) - 1)
	intact := except(servers, lost...)
	lagging := s.drawServers((len(servers) - 1) / 2)
	s.deletePods(syscall.SIGKILL, lagging...)
	s.write(except(servers, lagging...)[0])
	s.awaitReady(except(servers, lagging...)...)
	s.deletePods(syscall.SIGKILL, servers...)
	if len(intact) == 0 {
		s.loseAllVolumes()
		return true
	}
	if len(lost) > 0 {
		// The worst order: empty pods find only each other.
		late = draw(s, late, intact)
	}
	s.Log("step: outage: lost", lost, "late", late, "lagging", lagging)
	s.loseVolumes(lost...)
	s.createPods(except(servers, late...)...)
	if early := except(intact, late...); len(early) > len(servers)/2 {
		s.write(early[0])
	} else if len(late) > 0 {
		s.expectUnavailable()
	}
	s.createPods(late...)
	if len(intact) <= len(servers)/2 {
		s.expectUnavailable()
		if newest := except(intact, lagging...); len(newest) > 0 {
			s.recoverQuorum(draw(s, newest...), s.model.keys)
		} else {
			s.recoverQuorum(draw(s, intact...), s.model.keys[:len(s.model.keys)-1])
		}
	}
	return true
}

func (s *sequence) loseAllVolumes() {
	s.Log("step: lose all volumes")
	s.loseVolumes(serverPods...)
	switch r := s.current; {
	case r.restore != nil:
		s.expectRestore()
	case r.restore == nil && r.state == "new":
		// The empty cluster has the old id, so it must not inherit a backup's prefix.
		s.uninstall()
		s.installEmpty()
	default:
		s.createPods(r.servers()...)
		s.expectUnavailable()
		s.restoreBackup()
	}
}

func (s *sequence) recoverQuorum(survivor string, keys []string) {
	s.Log("step: recover the quorum:", survivor)
	servers := s.current.servers()
	s.deletePods(syscall.SIGTERM, servers...)
	s.loseVolumes(except(serverPods, survivor)...)
	s.model.begin(keys, len(keys), false)
	for _, name := range servers {
		p := s.desiredPod(name)
		c := p.Spec.Containers[0]
		c.Command = append([]string{"env", "ETCD_FORCE_NEW_CLUSTER=true"}, c.Command...)
		p.Spec.Containers = []container{c}
		s.pods[name] = &runningPod{pod: p}
	}
	s.awaitReady(survivor)
	for _, name := range except(servers, survivor) {
		s.changeMembers(survivor, addMember(name), "exist")
	}
	s.awaitReady(servers...)
	s.apply(s.current)
}
