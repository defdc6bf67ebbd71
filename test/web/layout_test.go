package web

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/block"
)

func testSizesMatchTheCLI(t *testing.T, s *site, b *browser) {
	p := b.open(t, s, s.ui, "")
	p.await(healthy)
	var sizes, want []string
	for shift := 0; shift <= 40; shift += 10 {
		for _, n := range []int64{0, 1, 1023, 1024, 1126, 1127, 1536, 1900, 1945, 1946, 10239, 102911, 1<<20 - 1} {
			for _, size := range []int64{n << shift, max(n<<shift-1, 0)} {
				if size < 1<<49 { // JavaScript's numbers are exact here
					sizes, want = append(sizes, strconv.FormatInt(size, 10)), append(want, block.FormatSize(size))
				}
			}
		}
	}
	got := call[[]string](p, `async (...sizes) => sizes.map(Number).map((await import("./format.js")).size)`, sizes...)
	if !slices.Equal(got, want) {
		t.Errorf("the page shows\n%q, and the CLI\n%q", got, want)
	}
}

// cutOff returns the elements of a selector that are wider than their table cell.
func (p *tab) cutOff(selector string) []string {
	p.t.Helper()
	p.await(selector)
	return call[[]string](p, `s => [...document.querySelectorAll(s)].filter(e =>
		e.closest("td").scrollWidth > e.closest("td").clientWidth).map(e => e.innerText)`, selector)
}

// The claims of a StatefulSet differ only at the end.
func testLongClaims(t *testing.T, s *site, b *browser) {
	const namespace, prefix = "monitoring", "prometheus-kube-prometheus-stack-prometheus-db-prometheus-kube-prometheus-stack-prometheus-"
	for i := range 2 {
		s.createVolume(t, fmt.Sprint("long-", i), namespace, fmt.Sprint(prefix, i))
	}
	p := b.open(t, s, s.ui, "#/volumes?q=long-")
	p.awaitCount(volumeNames, 2)
	for _, width := range []int64{420, 1360} {
		p.resize(width, 900)
		p.inspect(fmt.Sprint("list-", width))
		if cut := p.cutOff(volumeNames); len(cut) > 0 {
			t.Errorf("at %d pixels, these names lose their end: %q", width, cut)
		}
	}
	p.showVolume(s.id(t, "long-1"))
	p.await("#volume-name", namespace+"/"+prefix+"1")
	p.await("#volume-facts", "long-1")
}

// checkFlagsStayWhole narrows an element step by step. Each of its --flags must stay on one line.
func (p *tab) checkFlagsStayWhole(selector string) {
	p.t.Helper()
	broken := call[[]string](p, `s => {
		const element = document.querySelector(s), broken = new Set();
		for (let width = 150; width < 600; width += 3) {
			element.style.width = width + "px";
			const texts = document.createTreeWalker(element, NodeFilter.SHOW_TEXT), range = new Range();
			while (texts.nextNode()) {
				for (const flag of texts.currentNode.data.matchAll(/--\S+/g)) {
					range.setStart(texts.currentNode, flag.index);
					range.setEnd(texts.currentNode, flag.index + flag[0].length);
					if (range.getClientRects().length > 1) broken.add(flag[0]);
				}
			}
		}
		element.style.width = "";
		return [...broken];
	}`, selector)
	if len(broken) > 0 {
		p.t.Errorf("in %s, lines break inside %s", selector, strings.Join(broken, " and "))
	}
}

// checkTabsAreApart checks that the labels of the views have room on both sides.
func (p *tab) checkTabsAreApart() {
	p.t.Helper()
	const minRoom = 8 // pixels
	room := call[[]float64](p, `() => [...document.querySelectorAll("nav a")].map(a => {
		const label = new Range();
		label.selectNodeContents(a);
		return (a.getBoundingClientRect().width - label.getBoundingClientRect().width) / 2;
	})`)
	if slices.Min(room) < minRoom {
		p.t.Errorf("the tabs have %.0f pixels beside their labels", room)
	}
}

// A disk that has failed before its server could measure it has no capacity.
func testDiskWithoutFigures(t *testing.T, s *site, b *browser) {
	p := b.open(t, s, s.ui, "")
	p.await(healthy)
	text := call[string](p, `async () => {
		const {data} = await (await fetch("api/servers")).json(), {drawRacks} = await import("./racks.js");
		Object.assign(data.servers[0].disks[0], {state: "failed", capacity: 0, used: 0, space: null});
		drawRacks(data, {stale: false});
		return document.querySelector("[data-disk][data-state=failed]").innerText;
	}`)
	if !strings.Contains(text, "Failed") || strings.Contains(text, "0B") {
		t.Errorf("the disk reads %q", text)
	}
}
