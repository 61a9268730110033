{{/*
Returns what is wrong with a regular expression for image names, or nothing. The mirror would refuse it too, but only in a
rollout. app/config/patterns.py has the same rules, and their reasons.
*/}}
{{- define "rykte.patternMistake" -}}
{{- $syntax := `\(\?#[^)]*\)|\(\?(P<\w+>|<?[=!]|>|[a-zA-Z-]*:?)|\{[0-9]*,?[0-9]*\}` -}}
{{- $class := `\[\^?\]?(\\.|[^\]\\])*\]` -}}
{{- $negatedClass := `\[\^\]?(\\.|[^\]\\])*\]` -}}
{{- $optional := `\(\?<?![^()]*\)|\([^()]*\)[?*]|[ ,][?*]` -}}
{{- $mistakes := list -}}

{{- /* Helm's expressions are Go's, which lack some of Python's syntax. One that does not compile matches nothing. */ -}}
{{- $inGo := replace `\Z` `$` . -}}
{{- $needsPython := regexMatch `\(\?[^:i]|\\[0-9]|[*+?}]\+` . -}}
{{- $compiles := regexMatch (printf "%s|" $inGo) "" -}}
{{- if or (regexMatch `^[*+?]|(^|[(|])\^[*+?]|\[\[:|\\[pPQz]` .) (not (or $compiles $needsPython)) -}}
  {{- $mistakes = append $mistakes "write a regular expression that Python understands, such as .* instead of *" -}}
{{- end -}}
{{- if not . -}}
  {{- $mistakes = append $mistakes "it is empty, and so matches every image: leave it out, or write . for all images" -}}
{{- end -}}

{{- $demanded := regexReplaceAll $syntax (regexReplaceAll $optional (regexReplaceAll $class . "_") "_") "" -}}
{{- range list
  (list `:\\?/\\?/` `it has a scheme, which no image name has: begin with the host, as in ^registry\.example/`)
  (list `[,;]` "it has a comma or semicolon, which no image name has: write | between alternatives")
  (list `[\s#]` "it has a blank, a line break or a comment, which no image name has: leave that out (in YAML, use |- or >-)")
  (list `\\\\` "it has two backslashes in a row, but no image name has a backslash: write only one")
  (list `["'\x60!=&%<>~]|[^ -~]` "it has a quote or another character that no image name has: leave that out")
  (list `^/\^|\$/[a-z]*$` "it is enclosed in slashes: leave them out")
  (list `[/:]\*[/:.-]?[A-Za-z0-9]|:[A-Za-z]\*(\.\*)*($|[$|)])` "it uses * as a wildcard, but it repeats the character before it: write .*")
-}}
  {{- if regexMatch (first .) $demanded }}{{ $mistakes = append $mistakes (last .) }}{{ end -}}
{{- end -}}

{{- if regexMatch `^\[[^\]]*,[^\]]*\]$` . -}}
  {{- $mistakes = append $mistakes "it is a list, but brackets match any one of their characters: write | between alternatives" -}}
{{- end -}}

{{- $hasDot := contains "." (regexReplaceAll (printf `%s|\\.` $class) . "") -}}
{{- $mayMatchSlash := or $hasDot (regexMatch `/|\[\^|\\[SWDx]|\[[^\]]*[!-.]-[^\]]` .) -}}
{{- if and (regexMatch `^\^([^|()]|\([^()]*\))*\$$` .) (not $mayMatchSlash) -}}
  {{- $mistakes = append $mistakes "it matches no image, since names begin with their registry: write :v1$ for a tag, or /nginx: for an image" -}}
{{- end -}}

{{- $hasWords := regexMatch `[A-Za-z0-9]` (regexReplaceAll (printf `%s|%s|\\[^d]` $syntax $negatedClass) . "") -}}
{{- if and $hasWords (regexMatch $inGo "~.~/~:~") (regexMatch $inGo "docker.io/library/nginx:latest") -}}
  {{- $mistakes = append $mistakes "it matches every image, also without the text that it names (* means any number or none, and an alternative may be empty): write :v[^/]*$ for the tags v*, or . for all images" -}}
{{- end -}}

{{- if and $mistakes (not (regexMatch `^\(\?[a-z]*x[a-z]*\)` .)) }}{{ first $mistakes }}{{ end -}}
{{- end }}
