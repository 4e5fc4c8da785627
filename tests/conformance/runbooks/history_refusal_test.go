package runbooks

// Refusals, and the guide's advice for them.

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const (
	guidePath    = "../../../docs/guides/etcd-troubleshooting.md"
	guideHeading = "## If a server does not start\n"
	// endlessWait is the time after which servers that log the same causes count as refusing.
	endlessWait = 12 * time.Second
)

// remedies holds the guide's next step for each cause that a history can have. Each follows a start
// of etcd on all members that are not known to be corrupt, and precedes a swap without clients.
var remedies = map[string]func(*history){
	"WAL holds requests":                (*history).leaveEtcd34,
	"has newer data":                    (*history).leaveEtcd34,
	"CORRUPT alarm":                     (*history).replaceDamagedMembers,
	"another cluster id or member list": (*history).awaitMemberLists,
	"does not respond":                  (*history).removeAbsentMembers,
	"keys of the v2 API":                (*history).deleteV2Key,
	"different data":                    (*history).replaceDamagedMembers,
}

func (h *history) followAdvice(cause string) {
	remedy, isKnown := remedies[cause]
	if !isKnown {
		h.t.Fatalf("the advice for %q does not apply to this history", cause)
	}
	h.note("follow the advice for %q", cause)
	remedy(h)
}

func (h *history) leaveEtcd34() {
	if h.release == etcd34 {
		h.release = etcd3516
		h.roll(h.release, h.where(isPresent)...)
	}
}

func (h *history) replaceDamagedMembers() {
	damaged := h.where(func(m *member) bool { return m.isDamaged })
	// etcd 3.4 does not store the index of every request, so intact members differ at one index.
	if len(damaged) == 0 && h.release > etcd34 {
		h.t.Fatal("the advice is to replace a member, but all are intact")
	}
	for _, m := range damaged {
		h.rebuild(m)
		h.disarm()
	}
}

// documentedCauses returns the phrases in the first column of the guide's table.
var documentedCauses = sync.OnceValues(func() (phrases []string, _ error) {
	guide, err := os.ReadFile(guidePath)
	_, section, _ := strings.Cut(string(guide), guideHeading)
	section, _, _ = strings.Cut(section, "\n#")
	for _, cell := range regexp.MustCompile(`(?m)^\|[^|]*`).FindAllString(section, -1) {
		for _, match := range regexp.MustCompile("`([^`]+)`").FindAllStringSubmatch(cell, -1) {
			phrases = append(phrases, match[1])
		}
	}
	if err == nil && len(phrases) == 0 {
		err = fmt.Errorf("%s has no table below %q", guidePath, guideHeading)
	}
	return phrases, err
})

func lastLine(m *member) string {
	log := strings.TrimSpace(m.process.Log())
	return log[strings.LastIndex(log, "\n")+1:]
}

// documentedCause returns the guide's phrase that the server's last message has, if any.
func (h *history) documentedCause(m *member) string {
	phrases, err := documentedCauses()
	h.check(err)
	line := lastLine(m)
	for _, phrase := range phrases {
		if strings.Contains(line, phrase) {
			return phrase
		}
	}
	return ""
}

// awaitOutcome returns "" once all servers serve. If all refuse or wait, it stops them, compares
// their files with the copies, and returns the cause.
func (h *history) awaitOutcome(copies string) string {
	defer h.blameKvraft(true)()
	members := h.where(isPresent)
	var serving, exited []*member
	var causes []string
	var changed time.Time
	h.await("all servers to serve, or to log a documented cause", func() error {
		exited = h.where(isPresent, func(m *member) bool { return m.process.HasExited() })
		var current, lines []string
		for _, m := range members {
			if !slices.Contains(serving, m) && h.isServing(m) {
				serving = append(serving, m)
			}
			current = append(current, h.documentedCause(m))
			lines = append(lines, m.name+": "+lastLine(m))
		}
		if !slices.Equal(current, causes) {
			causes = current
			changed = time.Now()
		}
		isStuck := len(serving) == 0 && !slices.Contains(causes, "") &&
			time.Since(changed) > endlessWait
		if len(serving)+len(exited) >= len(members) || isStuck {
			return nil
		}
		return fmt.Errorf("%v serve\n%s", serving, strings.Join(lines, "\n"))
	})
	for _, m := range exited {
		if len(serving) > 0 {
			h.Fatalf("%v serve, but %s has exited: %s", serving, m, lastLine(m))
		} else if h.documentedCause(m) == "" || m.process.Command.ProcessState.Success() {
			h.Fatalf("%s has exited without a documented error: %s", m, lastLine(m))
		}
	}
	if len(serving) > 0 {
		return ""
	}
	// The other servers wait for one that has exited, and learners wait for voters.
	first := slices.Concat(exited, h.where(isPresent, isVoter))[0]
	cause := causes[slices.Index(members, first)]
	h.note("%s refuses: %s", first, lastLine(first))
	h.halt(syscall.SIGTERM, members...)
	for _, m := range members {
		// `etcd` is the program. etcd ignores kvraft's unfinished copy.
		h.shell(fmt.Sprintf("diff -rq -x etcd -x kvraft.new %s/%s %[2]s", copies, m))
	}
	return cause
}
