package certificates

import (
	"crypto/elliptic"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"math/big"
	"math/rand/v2"
	"net"
	"slices"
	"time"
)

// A variation changes the certificate n at a position of the plan p.
type variation struct {
	name  string
	apply func(p *plan, n *node, position int)
}

func edit(name string, change func(*node)) variation {
	return variation{name, func(_ *plan, n *node, _ int) { change(n) }}
}

func purposes(name string, usages ...x509.ExtKeyUsage) variation {
	return edit(name, func(n *node) { n.ExtKeyUsage = usages })
}

func extension(name string, critical bool, value any, id ...int) variation {
	return edit(name, func(n *node) {
		added := pkix.Extension{Id: id, Critical: critical, Value: must(asn1.Marshal(value))}
		n.ExtraExtensions = append(n.ExtraExtensions, added)
	})
}

func signedWith(name string, rsa, ecdsa x509.SignatureAlgorithm) variation {
	return edit(name, func(n *node) {
		n.rsaAlgorithm = rsa
		n.ecdsaAlgorithm = ecdsa
	})
}

func pathLength(limit int) variation {
	return edit(fmt.Sprint("path length ", limit), func(n *node) {
		if n.IsCA {
			n.MaxPathLen = limit
			n.MaxPathLenZero = limit == 0
		}
	})
}

func network(cidr string) []*net.IPNet {
	_, parsed, _ := net.ParseCIDR(cidr)
	return []*net.IPNet{parsed}
}

var version1 = edit("version 1", func(n *node) {
	// Drops the version and the extensions.
	n.rewrite = func(fields []asn1.RawValue) []asn1.RawValue { return fields[1:7] }
})

var keyTypes = []variation{
	edit("P-384", func(n *node) { n.key = newKey(elliptic.P384()) }),
	edit("P-521", func(n *node) { n.key = newKey(elliptic.P521()) }),
	edit("Ed25519", func(n *node) { n.key = newEd25519Key() }),
	{"RSA 2048", func(_ *plan, n *node, position int) { n.key = rsaKey(2048, position) }},
}

// The variations that can be combined at any position.
var variations = append([]variation{
	version1,
	{"RSA 1024", func(p *plan, n *node, position int) {
		n.key = rsaKey(1024, position)
		p.exception = "RSA key below 2048 bits"
	}},
	signedWith("SHA-1", x509.SHA1WithRSA, x509.ECDSAWithSHA1),
	signedWith("SHA-384", x509.SHA384WithRSA, x509.ECDSAWithSHA384),
	signedWith("SHA-512", x509.SHA512WithRSA, x509.ECDSAWithSHA512),
	signedWith("PSS or SHA-256", x509.SHA256WithRSAPSS, x509.ECDSAWithSHA256),
	edit("expired", func(n *node) { n.NotAfter = time.Now().Add(-time.Hour) }),
	edit("not yet valid", func(n *node) { n.NotBefore = time.Now().Add(time.Hour) }),
	edit("valid until 9999", func(n *node) { n.NotAfter = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC) }),
	edit("valid since year 1", func(n *node) { n.NotBefore = time.Time{} }),
	edit("revoked", func(n *node) { n.revoked = true }),
	edit("wrong signature", func(n *node) { n.forged = true }),
	{"missing", func(_ *plan, n *node, position int) { n.withheld = position > 0 }},
	edit("CA:TRUE", func(n *node) {
		n.BasicConstraintsValid = true
		n.IsCA = true
	}),
	edit("CA:FALSE", func(n *node) {
		n.BasicConstraintsValid = true
		n.IsCA = false
		n.MaxPathLen = -1
		n.MaxPathLenZero = false
	}),
	edit("no basic constraints", func(n *node) { n.BasicConstraintsValid = false }),
	edit("no key usage", func(n *node) { n.KeyUsage = 0 }),
	edit("only keyEncipherment", func(n *node) { n.KeyUsage = x509.KeyUsageKeyEncipherment }),
	edit("only keyCertSign", func(n *node) { n.KeyUsage = x509.KeyUsageCertSign }),
	pathLength(0),
	pathLength(1),
	purposes("any purpose", x509.ExtKeyUsageAny),
	purposes("clientAuth", x509.ExtKeyUsageClientAuth),
	purposes("serverAuth", x509.ExtKeyUsageServerAuth),
	purposes("both purposes", x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth),
	purposes("codeSigning", x509.ExtKeyUsageCodeSigning),
	purposes("server-gated crypto", x509.ExtKeyUsageNetscapeServerGatedCrypto),
	extension("critical policy", true, [][]asn1.ObjectIdentifier{{{1, 2, 3, 4}}}, 2, 5, 29, 32),
	extension("inhibit any policy", true, 0, 2, 5, 29, 54),
	extension("unknown extension", false, 0, 1, 2, 3, 5),
	extension("unknown critical extension", true, 0, 1, 2, 3, 6),
	extension("Netscape server type", false, asn1.BitString{Bytes: []byte{0x40}, BitLength: 2}, 2, 16, 840, 1, 113730, 1, 1),
	extension("critical OCSP no-check", true, asn1.NullRawValue, 1, 3, 6, 1, 5, 5, 7, 48, 1, 5),
	edit("no names", func(n *node) {
		n.DNSNames = nil
		n.IPAddresses = nil
	}),
	edit("other address", func(n *node) { n.IPAddresses = []net.IP{net.IPv4(127, 0, 0, 2)} }),
	edit("wildcard", func(n *node) { n.DNSNames = []string{"*.example.org"} }),
	edit("host as common name", func(n *node) { n.Subject.CommonName += ".example.com" }),
	edit("no common name", func(n *node) { n.Subject = pkix.Name{Organization: []string{n.SerialNumber.String()}} }),
	edit("long serial number", func(n *node) {
		n.SerialNumber = new(big.Int).Add(n.SerialNumber, new(big.Int).Lsh(big.NewInt(1), 167))
	}),
	edit("negative serial number", func(n *node) {
		n.rewrite = func(fields []asn1.RawValue) []asn1.RawValue {
			fields[1] = encode(new(big.Int).Neg(n.SerialNumber))
			return fields
		}
	}),
	edit("permits the name", func(n *node) { n.PermittedDNSDomains = []string{"example.org"} }),
	edit("permits subdomains", func(n *node) { n.PermittedDNSDomains = []string{".example.org"} }),
	edit("permits another name", func(n *node) { n.PermittedDNSDomains = []string{"example.net"} }),
	edit("excludes the name", func(n *node) { n.ExcludedDNSDomains = []string{"example.org"} }),
	edit("excludes a sibling", func(n *node) { n.ExcludedDNSDomains = []string{"b.example.org"} }),
	edit("permits the address", func(n *node) { n.PermittedIPRanges = network("127.0.0.0/8") }),
	edit("permits only IPv6", func(n *node) { n.PermittedIPRanges = network("::1/128") }),
	edit("excludes the address", func(n *node) { n.ExcludedIPRanges = network("127.0.0.1/32") }),
	edit("critical name constraints", func(n *node) {
		n.PermittedDNSDomains = []string{"org"}
		n.PermittedDNSDomainsCritical = true
	}),
}, keyTypes...)

func (p *plan) with(v variation, position int) *plan {
	p.name += fmt.Sprintf(", %s at %d", v.name, position)
	v.apply(p, p.nodes[position], position)
	return p
}

func named(name string) variation {
	return variations[slices.IndexFunc(variations, func(v variation) bool { return v.name == name })]
}

// copyOf returns the same CA with one change, as a rotation produces it.
func copyOf(n *node, change func(*node)) *node {
	other := *n
	change(&other)
	return &other
}

// specialPlans concern the relations between certificates.
func specialPlans() (plans []*plan) {
	add := func(name string, intermediates int, finish func(*chain)) *plan {
		p := newPlan(intermediates)
		p.name = name
		p.finish = finish
		plans = append(plans, p)
		return p
	}
	otherKey := func(n *node) { n.key = newKey(elliptic.P256()) }
	expire := named("expired")
	selfSigned := func(n *node) []byte { return n.signedBy(n) }
	renew := func(c *chain) {
		c.trusted[0] = selfSigned(copyOf(c.root(), func(n *node) { n.SubjectKeyId = []byte("new") }))
	}
	add("the root is presented too", 1, func(c *chain) { c.presented = c.der })
	add("intermediates out of order", 2, func(c *chain) { slices.Reverse(c.presented[1:]) })
	add("an unrelated certificate is presented", 1, func(c *chain) {
		c.presented = append(c.presented, newPlan(0).build().der[0])
	})
	add("an untrusted root is presented", 0, func(c *chain) {
		c.presented = c.der
		c.trusted = nil
	})
	add("only the intermediate is trusted", 1, func(c *chain) { c.trusted = c.der[1:2] })
	add("only the leaf is trusted", 0, func(c *chain) { c.trusted = c.der[:1] })
	trustLeaf := func(c *chain) {
		c.presented = [][]byte{selfSigned(c.nodes[0])}
		c.trusted = c.presented
	}
	add("trusted self-signed leaf", 0, trustLeaf)
	add("trusted self-signed leaf", 0, trustLeaf).with(named("CA:TRUE"), 0)
	add("trusted self-signed leaf", 0, trustLeaf).with(expire, 0)
	add("untrusted self-signed leaf", 0, func(c *chain) { c.presented = [][]byte{selfSigned(c.nodes[0])} })
	add("trusted root has another key", 0, func(c *chain) { c.trusted[0] = selfSigned(copyOf(c.root(), otherKey)) })
	add("two roots with one name", 0, func(c *chain) {
		c.trusted = slices.Insert(c.trusted, 0, selfSigned(copyOf(c.root(), otherKey)))
	}).with(version1, 0)
	add("expired and renewed root", 0, func(c *chain) {
		c.trusted = slices.Insert(c.trusted, 0, selfSigned(copyOf(c.root(), func(n *node) { expire.apply(nil, n, 1) })))
	})
	add("cross-signed intermediate", 1, func(c *chain) {
		c.presented = slices.Insert(c.presented, 1, c.nodes[1].signedBy(newPlan(0).root()))
	})
	add("root renewed with another key identifier", 0, renew)
	add("root renewed with another key identifier", 1, renew).with(expire, 1)
	add("root renewed with another key identifier", 1, renew).with(named("CA:FALSE"), 1)
	add("root renewed with another key identifier", 1, renew).with(pathLength(0), 2)
	add("root renewed with another key identifier", 0, renew).with(named("excludes the name"), 1)
	add("root renewed with another key identifier", 0, renew).with(named("permits the name"), 1).
		exception = "constraints of a CA that does not match the authority key identifier"
	for _, v := range []variation{version1, named("no key usage"), expire} {
		p := add("leaf has the subject of its CA", 0, nil).with(v, 0)
		p.nodes[0].Subject = p.root().Subject
	}
	add("issuer name in another case", 0, func(c *chain) {
		c.presented[0] = c.nodes[0].signedBy(copyOf(c.root(), func(n *node) { n.Subject.CommonName = "N" + n.Subject.CommonName[1:] }))
	})
	add("constraints", 0, nil).with(named("wildcard"), 0).with(named("excludes a sibling"), 1)
	add("constraints", 0, nil).with(named("no names"), 0).with(named("host as common name"), 0).with(named("permits the name"), 1)
	add("duplicate", 0, nil).with(named("unknown extension"), 0).with(named("unknown extension"), 0)
	add("malformed", 0, nil).with(extension("basic constraints", false, 7, 2, 5, 29, 19), 0)
	add("malformed", 0, nil).with(extension("key usage", false, 7, 2, 5, 29, 15), 0)
	add("malformed", 0, nil).with(extension("policies", false, 7, 2, 5, 29, 32), 0)
	for _, name := range []string{"SHA-1", "SHA-512", "PSS or SHA-256"} {
		add("RSA signature", 0, nil).with(named("RSA 2048"), 1).with(named(name), 0)
	}
	explicitPolicy := extension("explicit policy", true, struct {
		Skip int `asn1:"tag:0"`
	}{0}, 2, 5, 29, 36)
	add("policy", 1, nil).with(explicitPolicy, 1)
	add("policy", 1, nil).with(explicitPolicy, 1).with(named("critical policy"), 0).with(named("critical policy"), 1).
		exception = "requireExplicitPolicy"
	return plans
}

// plans returns the special plans, each variation at each of the positions, and random combinations.
func plans(positions []int, randomCount int, seed uint64) []*plan {
	all := specialPlans()
	for _, v := range variations {
		for _, position := range positions {
			all = append(all, newPlan(1).with(v, position))
		}
	}
	random := rand.New(rand.NewPCG(seed, 0))
	for range randomCount {
		p := newPlan(random.IntN(4))
		for range 2 + random.IntN(3) {
			p.with(variations[random.IntN(len(variations))], random.IntN(len(p.nodes)))
		}
		all = append(all, p)
	}
	return all
}
