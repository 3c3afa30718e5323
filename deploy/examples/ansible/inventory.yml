hamesh:
  hosts:
    lb1:
    lb2:
    lb3:
      hamesh_role: witness
      hamesh_rack: office
