package runbooks

// These tests only render the chart.

import (
	"fmt"
	"strings"
	"testing"
)

const (
	currentChart = "packaging/chart"
	// releasedChart is the chart of the last release.
	releasedChart = "testdata/released-chart.tgz"
)

// newChartSite returns a site with both charts, and without an API server.
func newChartSite(t *testing.T) *controlPlane {
	c := &controlPlane{site: newSite(t, *kvraft, nil)}
	c.link("../../../packaging", "packaging")
	c.link("testdata", "testdata")
	return c
}

func (c *controlPlane) render(chart, values string) string {
	c.Helper()
	c.writeFile("values.yaml", values)
	return c.output("helm template kvraft " + chart + " --values values.yaml")
}

// expectCount counts a text in a manifest, regardless of line breaks and indentation.
func (s *site) expectCount(manifest, text string, count int) {
	s.Helper()
	if strings.Count(strings.Join(strings.Fields(manifest), " "), text) != count {
		s.Fatalf("expected %q %d times in:\n%s", text, count, manifest)
	}
}

func TestChartRejectsContradictoryValues(t *testing.T) {
	c := newChartSite(t)
	for values, message := range map[string]string{
		"image=":                  "set `image`",
		"fullnameOverride=a.b":    "must start with a letter",
		"storage=null":            "set storage.size",
		"replicas=8":              "replicas",
		"tls.secret=a":            "'secret' not allowed",
		"tls.clientCertAuth=true": "needs tls.secretName",
		"backup.location=/tmp":    "does not match",
		"restore.revision=5":      "need restore.location",
		"audit.strict=true":       "need audit.log",
		"monitoring.rules=a.yml":  "--set-file",

		"restore.location=s3://a,restore.revision=5,restore.at=now":       "only one",
		"restore.location=s3://a/b/,backup.location=s3://a/b":             "clear backup.location",
		"tls.secretName=a,tls.clientCertAuth=true,backup.location=s3://a": "backup.tlsSecretName",
	} {
		c.expectFailure("helm template kvraft packaging/chart --set image=kvraft,"+values, message)
	}
}

func TestChartLowersRequestsToLimits(t *testing.T) {
	c := newChartSite(t)
	for limits, requests := range map[string]string{
		"memory: 256Mi":               "cpu: 250m memory: 256Mi",
		"memory: 1Gi, cpu: 1":         "cpu: 250m memory: 512Mi",
		"memory: 536M, cpu: 0.1":      "cpu: 0.1 memory: 536M",
		"memory: 537M, cpu: null":     "cpu: 250m memory: 512Mi",
		"memory: 0.25Gi, cpu: 100m":   "cpu: 100m memory: 0.25Gi",
		"memory: 200000000, cpu: '2'": "cpu: 250m memory: 200000000",
	} {
		manifest := c.render(currentChart, fmt.Sprintf(`{image: a, resources: {limits: {%s}},
			backup: {location: "s3://a", resources: {limits: {memory: 100Mi}}}}`, limits))
		c.expectCount(manifest, "requests: "+requests, 1)
		c.expectCount(manifest, "requests: cpu: 50m memory: 100Mi", 1)
	}
}

func TestChartRendersPodSettings(t *testing.T) {
	c := newChartSite(t)
	manifest := c.render(currentChart, `{image: a, backup: {location: "s3://a"}, tls: null,
		omitUserIds: true, priorityClassName: high, autoCompactionRetention: 1000000,
		audit: {log: stdout, reads: [/a/, /b/]},
		podAnnotations: {team: a, prometheus.io/scrape: "false"},
		restore: {location: "s3://b", revision: 9000000000001}}`)
	for text, count := range map[string]int{
		"runAsUser": 0, "Group:": 0, "runAsNonRoot: true": 2, `priorityClassName: "high"`: 2,
		"team: a": 2, `scrape: "false"`: 2, `scrape: "true"`: 0, "retention=1000000 ": 1, "e+": 0,
		"--audit-log=stdout": 1, "--audit-log-reads=/a/,/b/": 1, "--audit-log-strict=true": 1,
	} {
		c.expectCount(manifest, text, count)
	}
}

func TestChartPassesAuditStrictness(t *testing.T) {
	c := newChartSite(t)
	for _, value := range []string{"true", "false"} {
		manifest := c.render(currentChart, "{image: a, audit: {log: stdout, strict: "+value+"}}")
		c.expectCount(manifest, "--audit-log-strict="+value, 1)
	}
	c.expectCount(c.render(currentChart, "{image: a, audit: {strict: false}}"), "--audit-log", 0)
}

func TestChartRestrictsThePeerPort(t *testing.T) {
	c := newChartSite(t)
	const peers = "- ports: - {port: 2380} from: - podSelector: matchLabels: {app: kvraft} - ports:"
	open := c.render(currentChart, "image: a")
	c.expectCount(open, peers, 1)
	c.expectCount(open, " from:", 1)
	closed := c.render(currentChart, "{image: a, networkPolicy: {clients: [{podSelector: {}}]}}")
	c.expectCount(closed, peers, 1)
	c.expectCount(closed, `values: [kvraft, kvraft-backup]} - {"podSelector":{}}`, 1)
	disabled := c.render(currentChart, "{image: a, networkPolicy: {disabled: true}}")
	c.expectCount(disabled, "NetworkPolicy", 0)
}

func TestChartAcceptsMissingValues(t *testing.T) {
	c := newChartSite(t)
	defaults := c.render(currentChart, "image: a")
	const empty = "image: a\ntls:\nrootPassword:\ns3:\nbackup:\nrestore:\nmonitoring:\nnetworkPolicy:\n"
	c.equal("with empty sections", c.render(currentChart, empty), defaults)
	// `helm upgrade --reuse-values` replaces the defaults by those of the installed chart.
	c.shell("cp -r " + currentChart + " kvraft; tar -xf " + releasedChart + " kvraft/values.yaml")
	c.equal("with the released defaults", c.render("./kvraft", "image: a"), defaults)
}

func TestChartWorksAsSubchart(t *testing.T) {
	c := newChartSite(t)
	c.shell("mkdir shop")
	c.writeFile("shop/Chart.yaml",
		"apiVersion: v2\nname: shop\nversion: 1.0.0"+c.guideBlock("dependencies:"))
	c.writeFile("shop/values.yaml", c.guideBlock("fullnameOverride:"))
	c.output("helm dependency update shop")
	manifest := c.output("helm template parent ./shop --set kvraft.tls.secretName=a," +
		"kvraft.backup.location=s3://a,kvraft.restore.location=s3://b,kvraft.monitoring.podMonitor=true")
	c.expectCount(manifest, "serviceName: store-peers", 1)
	c.expectCount(manifest, "parent", 0)
	c.expectCount(c.output("helm template parent ./shop --set kvraft.enabled=false"), "kind:", 0)
}
