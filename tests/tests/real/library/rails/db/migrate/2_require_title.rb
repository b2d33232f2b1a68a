# Rails copies, drops and recreates the parent table for this.
class RequireTitle < ActiveRecord::Migration[6.1]
  def change
    change_column_null :posts, :title, false
  end
end
