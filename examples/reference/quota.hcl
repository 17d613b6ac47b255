name = "vision"

limit {
  region = "global"

  region_limit {
    cpu        = 50000 # 20 cores of 2,500 MHz
    memory     = 40960
    memory_max = 81920
  }
}
