package web

import (
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// maxResponse bounds every response, whatever the number of volumes.
const maxResponse = 100_000

// recording is what a tab has requested, received and complained about.
type recording struct {
	mu       sync.Mutex
	requests []*request
	loads    int      // of a document
	problems []string // exceptions, and errors and warnings on the console
	uiIsAway bool     // so failed requests are no problem
}

type request struct {
	id       network.RequestID
	url      string
	headers  string // of the response
	finished bool
}

// record receives the events of the DevTools protocol.
func (r *recording) record(event any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	switch e := event.(type) {
	case *network.EventRequestWillBeSent:
		r.requests = append(r.requests, &request{id: e.RequestID, url: e.Request.URL})
		if e.Type == network.ResourceTypeDocument {
			r.loads++
		}
	case *network.EventResponseReceived:
		r.find(e.RequestID).headers = fmt.Sprint(e.Response.Headers)
	case *network.EventLoadingFinished:
		r.find(e.RequestID).finished = true
	case *runtime.EventExceptionThrown:
		r.problems = append(r.problems, (&chromedp.ExceptionError{ExceptionDetails: e.ExceptionDetails}).Error())
	case *runtime.EventConsoleAPICalled:
		r.problems = append(r.problems, fmt.Sprintf("a call of console.%s", e.Type))
	case *log.EventEntryAdded: // violations of the content security policy, among others
		if e.Entry.Level != "verbose" && !(r.uiIsAway && e.Entry.Source == "network") {
			r.problems = append(r.problems, e.Entry.Text+" "+e.Entry.URL)
		}
	}
}

func (r *recording) find(id network.RequestID) *request {
	for _, q := range slices.Backward(r.requests) {
		if q.id == id {
			return q
		}
	}
	return new(request)
}

// expectFailedRequests is for a test that stops `gabion ui`.
func (r *recording) expectFailedRequests() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.uiIsAway = true
}

// answered returns the finished requests whose URL contains a text.
func (r *recording) answered(part string) (list []request) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, q := range r.requests {
		if q.finished && strings.Contains(q.url, part) {
			list = append(list, *q)
		}
	}
	return list
}

// awaitRefresh waits until the page has rendered a new answer from a path of the API. The second
// answer shows that it is done with the first.
func (p *tab) awaitRefresh(path string) {
	p.t.Helper()
	want := len(p.answered(path)) + 2
	testkit.Succeeds(p.t, timeout, func() error {
		if len(p.answered(path)) < want {
			return fmt.Errorf("the page does not refresh %s", path)
		}
		return nil
	})
}

// audit checks what must hold for all that a tab did: one page load, requests only to the page's
// origin, a silent console, and small responses without secrets.
func (p *tab) audit(origin string, secrets map[string]string) {
	p.t.Helper()
	if len(p.answered("/api/")) == 0 {
		p.t.Error("no response of the API was recorded")
	}
	for _, q := range p.answered(origin) {
		r, err := chromedp.Call(p.ctx, network.GetResponseBody, network.GetResponseBodyParams{RequestID: q.id})
		if err != nil || len(r.Body) > maxResponse {
			p.t.Errorf("%s: %d bytes, want at most %d: %v", q.url, len(r.Body), maxResponse, err)
		}
		response := q.headers + string(r.Body)
		for secret, what := range secrets {
			if strings.Contains(response, secret) {
				p.t.Errorf("%s gave the browser %s", q.url, what)
			}
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, q := range p.requests {
		if !strings.HasPrefix(q.url, origin) && !strings.HasPrefix(q.url, "data:") {
			p.t.Errorf("the page requested %s", q.url)
		}
	}
	if p.loads != 1 {
		p.t.Errorf("the page was loaded %d times", p.loads)
	}
	for _, problem := range slices.Compact(p.problems) {
		p.t.Errorf("on the console: %s", problem)
	}
}
