package image

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/gabion-storage/gabion/internal/testkit"
)

// Only openImage may know which content an image has. All other code calls the content's methods.
func TestNoCodeAsksWhichContentAnImageHas(t *testing.T) {
	files := slices.Concat(testkit.Must(filepath.Glob("*.go")), testkit.Must(filepath.Glob("internal/*/*.go")))
	set := token.NewFileSet()
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") || filepath.Dir(name) == filepath.Join("internal", "chain") { // it knows no images
			continue
		}
		for _, at := range questionsIn(testkit.Must(parser.ParseFile(set, name, nil, parser.SkipObjectResolution))) {
			t.Errorf("%s asks which content an image has; give the content a method instead", set.Position(at))
		}
	}
}

func TestQuestionsAboutTheContentAreFound(t *testing.T) {
	for statement, found := range map[string]bool{
		"_ = i.content.(interface{ Commit() error })": true,
		"_, _ = old.(*snapshot.Logged)":               true,
		"switch i.content.(type) {}":                  true,
		"switch c.(type) { case *plain.Image: }":      true,
		"_ = i.logged != nil":                         true,
		"_ = nil == i.logged":                         true,
		"_ = i.IsLogged()":                            true,
		"_, _ = f.(io.Reader)":                        false,
		"_ = cut.Snapshot && c.layer == nil":          false,
	} {
		file := testkit.Must(parser.ParseFile(token.NewFileSet(), "", "package p; func f() {"+statement+"}", 0))
		if got := len(questionsIn(file)) > 0; got != found {
			t.Errorf("%s: found %t", statement, got)
		}
	}
}

// questionsIn returns the places that test for a kind of content.
func questionsIn(file *ast.File) (places []token.Pos) {
	contentType := regexp.MustCompile(`\b(Logged|SourceImage|plain\.Image|(plain|logged)Copies|offline(Files|Logged))$`)
	contentValue := regexp.MustCompile(`(?i)\b(content|logged)$`)
	is := func(pattern *regexp.Regexp, list ...ast.Expr) bool {
		return slices.ContainsFunc(list, func(e ast.Expr) bool { return e != nil && pattern.MatchString(types.ExprString(e)) })
	}
	null, flag := regexp.MustCompile(`^nil$`), regexp.MustCompile(`(?i)^is(logged|plain)$`)
	for node := range ast.Preorder(file) {
		asks := false
		switch n := node.(type) {
		case *ast.TypeAssertExpr:
			asks = is(contentValue, n.X) || is(contentType, n.Type)
		case *ast.TypeSwitchStmt:
			asks = slices.ContainsFunc(n.Body.List, func(c ast.Stmt) bool { return is(contentType, c.(*ast.CaseClause).List...) })
		case *ast.BinaryExpr:
			asks = (n.Op == token.EQL || n.Op == token.NEQ) && is(contentValue, n.X, n.Y) && is(null, n.X, n.Y)
		case *ast.Ident:
			asks = is(flag, n)
		}
		if asks {
			places = append(places, node.Pos())
		}
	}
	return places
}
