// Command units prints testdata/units.txt: the values that Go and Kubernetes give to generated
// durations and quantities. The tests of crates/base/src/units.rs compare kvraft with them.
package main

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/api/resource"
)

var random = rand.New(rand.NewPCG(1, 1))

func pick(words string) string {
	choices := strings.Split(words, " ")
	return choices[random.IntN(len(choices))]
}

// number returns a decimal below limit, which is sometimes malformed.
func number(limit int) string {
	form := pick("W W W W 0W W. .F W.F W.F W.F W.00F W.F.F W,F")
	whole := fmt.Sprint(random.IntN(limit))
	fraction := fmt.Sprint(random.IntN(10_000))
	return strings.NewReplacer("W", whole, "F", fraction).Replace(form)
}

func printDuration(text string) {
	if value, err := time.ParseDuration(text); err == nil {
		fmt.Println("duration", text, value.Nanoseconds())
	} else {
		fmt.Println("duration", text, "invalid")
	}
}

func printQuantity(text string) {
	if value, err := resource.ParseQuantity(text); err == nil {
		fmt.Println("quantity", text, value.Value())
	} else {
		fmt.Println("quantity", text, "invalid")
	}
}

func main() {
	count := flag.Int("count", 200, "generated cases of each kind")
	flag.Parse()
	fmt.Println("# Generated in tests/conformance/ by: go run ./units > ../../testdata/units.txt")
	for _, text := range strings.Fields("0 +0 00 0.0 + +5s ++5s s .s 1h5 1h+5m 1e3s 1m30s") {
		printDuration(text)
	}
	for range *count {
		text := ""
		for range 1 + random.IntN(3) {
			text += number(1000) + pick("ns us \u00b5s \u03bcs ms ms s s m m h h S")
		}
		printDuration(text)
	}
	for _, text := range strings.Fields("0 4096 4096.0 +1Ki ++1Ki 1e 1e3Ki 7Ei 1.5Ei 2E 128Mi") {
		printQuantity(text)
	}
	for range *count {
		printQuantity(number(1000) + pick("Ki Mi Gi Ti Pi k M G T P e3 E6 e+09 ki MI"))
	}
}
