module example.org/rykte/bench/gomirror

go 1.24.0
