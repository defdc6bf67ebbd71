package web

import (
	_ "embed"
	"fmt"
	"testing"

	"github.com/chromedp/chromedp/kb"
)

//go:embed testdata/legibility.js
var legibilityScript string

// legibility is the result of testdata/legibility.js.
type legibility struct {
	Texts      int      `json:"texts"`      // that were measured
	Faint      []string `json:"faint"`      // those below the contrast that WCAG AA requires
	Background float64  `json:"background"` // the page's relative luminance, from 0 to 1
	Overflow   float64  `json:"overflow"`   // pixels by which the page is wider than the window
}

// inspect checks that the page is legible in both themes, in its current state.
func (p *tab) inspect(state string) {
	p.t.Helper()
	for _, theme := range []string{"dark", "light"} {
		p.setTheme(theme)
		l := call[legibility](p, legibilityScript)
		p.picture(state + "-" + theme)
		if l.Texts == 0 || len(l.Faint) > 0 {
			p.t.Errorf("%s, %s: of %d texts, these have too little contrast: %q", state, theme, l.Texts, l.Faint)
		}
		if theme == "dark" && l.Background > 0.1 || theme == "light" && l.Background < 0.7 {
			p.t.Errorf("%s, %s: the background has a luminance of %.2f", state, theme, l.Background)
		}
		if l.Overflow > 0 {
			p.t.Errorf("%s, %s: the page is %v pixels wider than the window", state, theme, l.Overflow)
		}
	}
}

// The other tests inspect the states that they cause.
func testThemes(t *testing.T, s *site, b *browser) {
	p := b.open(t, s, s.ui, "")
	p.tour(s.id(t, "db"), p.inspect)
	p.resize(360, 900)
	p.checkTabsAreApart()
	p.resize(420, 900)
	p.tour(s.id(t, "db"), func(view string) { p.inspect("narrow-" + view) })
}

// checkTabOrder presses Tab once for each visible control and a few times more. Every control must
// get the focus, and show it.
func (p *tab) checkTabOrder(within string) {
	p.t.Helper()
	controls := within + " :is(a[href], button, input, select, summary):not(:disabled)"
	// A refresh may add controls behind the focus, so only those of this moment count.
	count := call[int](p, `s => {
		window.controls = [...document.querySelectorAll(s)].filter(e => e.checkVisibility());
		controls.forEach(e => e.showedFocus = false);
		return controls.length;
	}`, controls)
	for range count + 10 {
		p.press(kb.Tab)
		call[bool](p, `() => {
			const style = getComputedStyle(document.activeElement);
			return document.activeElement.showedFocus = style.outlineStyle !== "none" || style.boxShadow !== "none";
		}`)
	}
	missed := call[[]string](p, `() => controls.filter(e => e.isConnected && !e.showedFocus).map(e => e.outerHTML)`)
	if len(missed) > 0 {
		p.t.Errorf("Tab does not reach these controls, or they do not show the focus: %q", missed)
	}
}

// This test never uses the mouse.
func testKeyboard(t *testing.T, s *site, b *browser) {
	first, second := s.createVolume(t, "queue-b", "mq", "b"), s.createVolume(t, "queue-c", "mq", "c")
	focused := func(volume string) string { return volumeRow(s.id(t, volume)) + " a.name:focus" }
	p := b.open(t, s, s.ui, "")
	p.await("#recent li[data-type]")
	p.press("3")
	p.await("#events li[data-type]")
	p.press("1")
	p.await("#racks [data-disk]")

	p.press("/")
	p.await("#search:focus")
	p.press("queue")
	p.awaitCount(volumeNames, 2)
	p.awaitRefresh("/api/volumes")
	p.press("-") // the focus and the caret are where they were
	if got := call[string](p, `() => document.activeElement.value`); got != "queue-" {
		t.Errorf("the search box holds %q", got)
	}
	p.press(kb.ArrowDown + kb.ArrowDown)
	p.await(focused(second))

	// The focus stays with its volume when a refresh adds a row above it.
	s.createVolume(t, "queue-a", "mq", "a")
	p.awaitCount(volumeNames, 3)
	p.await(focused(second))
	p.press(kb.ArrowUp)
	p.await(focused(first))

	p.press(kb.Enter)
	p.await("dialog#volume[open]:focus-within #volume-name", "mq/b")
	p.checkTabOrder("#volume")
	p.press(kb.Escape)
	p.awaitCount("dialog#volume[open]", 0)
	p.await(focused(first))
	p.checkTabOrder("body")

	p.press(kb.Escape)
	for view, key := range map[string]string{"overview": "1", "events": "3"} {
		call[bool](p, `() => { document.activeElement.blur(); return true; }`) // it may be a search box
		p.press(key)
		p.await(fmt.Sprintf("#view-%s li[data-type]", view))
		p.checkTabOrder("body")
	}
}
